//! `rlhf launch kubernetes`: the manifest of an indexed job and of the service that names its pods.

use super::environment::Environment;
use super::{Order, fill};
use crate::args::Kubernetes;
use crate::outcome::Outcome;
use crate::output;

const MANIFEST: &str = include_str!("kubernetes.yaml");

/// The longest name whose pods have one too: `NAME-123` is a host.
const NAME: usize = 50;

/// Prints the manifest. The program is the image's, so it is not looked at here.
pub fn launch(args: &Kubernetes, order: &Order) -> Outcome<u8> {
    let environment = Environment::of(&args.run);
    output::exact(&manifest(args, order, &environment));
    if !environment.secrets.is_empty() {
        let (names, secret) = (environment.secrets.join("|"), name(&order.name));
        output::err(&format!(
            "secrets are not in the manifest; this gives them to the pods:\n  \
             env | grep -E '^({names})=' | kubectl create secret generic {secret} --from-env-file=/dev/stdin\n"
        ));
    }
    Ok(0)
}

fn manifest(args: &Kubernetes, order: &Order, environment: &Environment) -> String {
    let settings = environment.portable().map(|(name, value)| {
        format!(
            "            - name: {name}\n              value: {}",
            serde_json::json!(value)
        )
    });
    let words: Vec<&str> = std::iter::once("rlhf")
        .chain(order.words.iter().map(String::as_str))
        .collect();
    let gpus = args.machines.gpus.map(|gpus| {
        format!("          resources:\n            limits:\n              nvidia.com/gpu: {gpus}")
    });
    let values = [
        ("name", name(&order.name)),
        ("nodes", args.machines.nodes.to_string()),
        ("settings", settings.collect::<Vec<_>>().join("\n")),
        ("gpus", gpus.unwrap_or_default()),
        // JSON is YAML too.
        ("image", serde_json::json!(args.image).to_string()),
        ("command", serde_json::json!(words).to_string()),
    ];
    fill(MANIFEST, &values)
}

/// A name that Kubernetes takes: lower-case letters, digits and dashes between them, a letter first.
fn name(program: &str) -> String {
    let letters = program.chars().map(|c| {
        if c.is_ascii_alphanumeric() {
            c.to_ascii_lowercase()
        } else {
            '-'
        }
    });
    let name: String = format!("rlhf-{}", letters.collect::<String>())
        .chars()
        .take(NAME)
        .collect();
    name.trim_end_matches('-').into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_those_of_hosts() {
        assert_eq!(name("grpo"), "rlhf-grpo");
        assert_eq!(name("My_Run.v2"), "rlhf-my-run-v2");
        assert_eq!(name("_"), "rlhf");
        assert!(name(&"x".repeat(99)).len() <= NAME);
    }
}
