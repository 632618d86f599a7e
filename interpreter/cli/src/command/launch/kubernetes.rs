//! `rlhf launch kubernetes`: the manifest of an indexed job and of the service that names its pods.

use rlhf_base::secrets;
use rlhf_driver::Result;
use rlhf_driver::shell::quoted;
use rlhf_lang::graph::Engine;

use super::environment::Environment;
use super::servers::{self, NodeServer};
use super::{ClusterJob, Directory, NOTICE, fill};
use crate::args::{Kubernetes, Volume};
use crate::output;

const SERVER: &str = include_str!("kubernetes_server.yaml");
const MANIFEST: &str = include_str!("kubernetes.yaml");

/// Rules for failed pods. Those that match none, such as killed ones, count against `backoffLimit`.
const FAILURE_POLICY: &str = "  podFailurePolicy:
    rules:
      # A preempted or evicted pod is replaced, and so are those that saved and stopped with it.
      - action: Ignore
        onPodConditions:
          - type: DisruptionTarget
            status: \"True\"
      - action: Ignore
        onExitCodes: { containerName: rlhf, operator: In, values: [130] }
      # A fault of the cluster ends all pods, and counts once: the first pod exits with 75.
      - action: Ignore
        onExitCodes: { containerName: rlhf, operator: In, values: [76] }
      # An error in the program or its command line would recur.
      - action: FailJob
        onExitCodes: { containerName: rlhf, operator: In, values: [1, 2] }";

/// Maximum length of a job's name, so that `NAME-123` is still a valid host name.
const MAX_NAME_LENGTH: usize = 50;

/// Memory that a pod requests for each rank. The program may exist only in the image, so its real need is not known.
const GIB_PER_RANK: usize = 4;

/// Prints the manifest to standard output, and tells the user which volume and secrets to create for it.
pub fn launch(args: &Kubernetes, job: &ClusterJob) -> Result<u8> {
    let mut environment = Environment::of(&args.cluster.run);
    let servers = servers::on_node(&args.cluster, &args.engine, "0.0.0.0")?;
    if !servers.is_empty() {
        let name = &name(&job.name);
        let urls = (0..job.allocation.nodes)
            .flat_map(|pod| servers.iter().map(move |server| format!("http://{name}-{pod}.{name}:{}", server.port)));
        environment.settings.insert(Engine::URLS_VARIABLE.into(), Vec::from_iter(urls).join(" "));
    }

    // The pods need a shared volume if the run saves or has inference servers. Otherwise it is optional.
    let volume = match job.directory {
        Directory::Unsaved if servers.is_empty() => args.volume.clone(),
        _ => Some(args.volume.clone().unwrap_or_default()),
    };
    output::raw(&manifest(args, job, &environment, volume.as_ref(), &servers));

    if let Some(Volume { claim, path }) = &volume {
        output::err(&format!(
            "the pods wait for the PersistentVolumeClaim `{claim}`, which all of them write to (ReadWriteMany); use \
             `--volume` to choose another\n"
        ));
        if let Directory::New(dir) | Directory::Resumed(dir) = &job.directory
            && !dir.starts_with(path)
        {
            output::err(&format!(
                "warning: `{}` is not under `{}`, where that volume is mounted, and a run can be saved and resumed only \
                 on a shared volume; `--volume {claim}:PATH` mounts it elsewhere\n",
                dir.display(),
                path.display()
            ));
        }
    }

    if let Some(variables) = secret_variables(job, &environment) {
        let secret = name(&job.name);
        output::err(&format!(
            "secrets are not in the manifest; this gives them to the pods:\n  \
             {variables} | kubectl create secret generic {secret} --from-env-file=/dev/stdin\n"
        ));
    }
    Ok(0)
}

/// Returns a shell command that prints the job's secret variables, and the key of its sealed arguments.
fn secret_variables(job: &ClusterJob, environment: &Environment) -> Option<String> {
    let names = environment.secrets.join("|");
    let listed = (!names.is_empty()).then(|| format!("env | grep -E '^({names})='"));
    let is_sealed = job.words.iter().any(|word| secrets::is_sealed(word));
    let Some((variable, _)) = secrets::key_variable().filter(|_| is_sealed) else { return listed };

    let file = quoted(&secrets::key_file().unwrap_or_default().to_string_lossy());
    let key = format!("echo \"{variable}=${{{variable}:-$(cat {file})}}\"");
    Some(listed.map_or(key.clone(), |listed| format!("({listed}; {key})")))
}

fn manifest(
    args: &Kubernetes,
    job: &ClusterJob,
    environment: &Environment,
    volume: Option<&Volume>,
    servers: &[NodeServer],
) -> String {
    let settings = environment.portable().map(|(name, value)| {
        format!("            - name: {name}\n              value: {}", serde_json::json!(escape_dollars(value)))
    });

    let mut words = vec!["rlhf".into()];
    words.extend(job.words.iter().map(|word| escape_dollars(word)));
    if let (Directory::PerJob | Directory::Unsaved, None, Some(volume)) =
        (&job.directory, &args.cluster.run.out, volume)
    {
        // Kubernetes expands the variable.
        let out = volume.path.join(&job.name);
        words.extend(["--out".into(), escape_dollars(&out.to_string_lossy()) + "-job-$(RLHF_JOB)"]);
    }
    // A pod cannot tell whether it replaces an earlier one, so every pod gets `--continue`.
    if matches!(job.directory, Directory::New(_) | Directory::PerJob) {
        words.push("--continue".into());
    }

    let policy = match job.directory {
        Directory::Unsaved => "",
        _ => FAILURE_POLICY,
    };
    let mount = volume.map(|volume| {
        let path = serde_json::json!(volume.path.to_string_lossy());
        format!("            - name: runs\n              mountPath: {path}")
    });
    let claim = volume.map(|Volume { claim, .. }| {
        format!("        - name: runs\n          persistentVolumeClaim:\n            claimName: \"{claim}\"")
    });
    let gpus = job.gpus.map(|gpus| format!("            limits:\n              nvidia.com/gpu: {gpus}"));

    let values = [
        ("name", name(&job.name)),
        ("nodes", job.allocation.nodes.to_string()),
        ("settings", settings.collect::<Vec<_>>().join("\n")),
        ("restarts", job.restarts.to_string()),
        ("policy", policy.into()),
        ("notice", args.cluster.notice.unwrap_or(NOTICE).to_string()),
        ("mount", mount.unwrap_or_default()),
        ("claim", claim.unwrap_or_default()),
        ("gpus", gpus.unwrap_or_default()),
        ("cpus", job.ranks_per_node.to_string()),
        ("memory", (job.ranks_per_node * GIB_PER_RANK).to_string()),
        // JSON is YAML too.
        ("image", serde_json::json!(args.image).to_string()),
        ("command", serde_json::json!(words).to_string()),
    ];

    let mut sidecars = String::from(if servers.is_empty() { "" } else { "      initContainers:\n" });
    for server in servers {
        let server_values = [
            ("port", server.port.to_string()),
            ("gpus", args.engine.server_gpus.to_string()),
            ("image", serde_json::json!(args.server_image.as_ref().or(args.image.as_ref())).to_string()),
            ("command", serde_json::json!(["bash", "-c", escape_dollars(&server.command)]).to_string()),
        ];
        // `fill` takes the first value of a name, so the server's values override the job's.
        sidecars += &fill(SERVER, &[&server_values[..], &values].concat());
    }
    fill(MANIFEST, &[&values[..], &[("servers", sidecars.trim_end().into())]].concat())
}

/// Escapes a command's word or a variable's value, in which Kubernetes would expand `$(NAME)` and reduce `$$`.
fn escape_dollars(text: &str) -> String {
    text.replace('$', "$$")
}

/// Makes a valid Kubernetes name: lower-case letters, digits and inner dashes, beginning with a letter.
fn name(program: &str) -> String {
    let plain = program.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    let mut name = format!("rlhf-{}", plain.to_ascii_lowercase());
    name.truncate(MAX_NAME_LENGTH);
    name.trim_end_matches('-').into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_name_is_a_valid_host_name() {
        assert_eq!(name("grpo"), "rlhf-grpo");
        assert_eq!(name("My_Run.v2"), "rlhf-my-run-v2");
        assert_eq!(name("_"), "rlhf");
        assert!(name(&"x".repeat(99)).len() <= MAX_NAME_LENGTH);
    }
}
