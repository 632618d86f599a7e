//! Checkpoints and datasets by their ids: from a small hub on this machine, then from the cache.

#[allow(dead_code)] // not every test reads all of it
use std::os::unix::process::ExitStatusExt;
use std::process::Command;

use rlhf_test_support::scripted::PROGRAM;
use rlhf_test_support::{Ran, Scene};
use serde_json::Value;

use crate::mock_hub;
use crate::mock_hub::{COMMIT, Fault, Hub, HubRequest};

const ROWS: &str = "{\"question\": \"1 + 1 =\", \"answer\": \"2\"}\n\
                    {\"question\": \"2 + 1 =\", \"answer\": \"3\"}\n";
const DONE: &str = "echo '{\"event\":\"done\",\"iteration\":3,\"stopped\":false,\"peak_memory\":1}'";
const INDEX: &str = r#"{"weight_map": {"a": "model-1-of-2.safetensors", "b": "model-2-of-2.safetensors"}}"#;

/// A scene whose program reads a dataset of the hub.
fn with_data(id: &str) -> Scene {
    let scene = Scene::scripted();
    scene.rank(DONE);
    let source = format!("hf(\"{id}\", split: \"train\")");
    scene.write("sums.rlhf", &PROGRAM.replace("jsonl(\"sums.jsonl\")", &source));
    scene
}

/// A hub with a sharded model, and with more than a run reads.
fn with_model(scene: &Scene) -> Hub {
    let config = scene.read("model/config.json");
    let tokenizer = scene.read("model/tokenizer.json");
    Hub::new(&[
        ("org/small/README.md", "# Small"),
        ("org/small/config.json", &config),
        ("org/small/consolidated.safetensors", "all of it again"),
        ("org/small/model-1-of-2.safetensors", "the first half"),
        ("org/small/model-2-of-2.safetensors", "the second half"),
        ("org/small/model.safetensors.index.json", INDEX),
        ("org/small/tokenizer.json", &tokenizer),
        ("org/small/tokenizer_config.json", "{}"),
    ])
}

fn online(scene: &Scene, hub: &Hub, words: &[&str]) -> Command {
    let mut command = scene.command(words);
    command
        .env("HF_HUB_OFFLINE", "0")
        .env("HF_ENDPOINT", &hub.url)
        .env("HF_HOME", scene.path("home"))
        .env("NO_PROXY", "127.0.0.1")
        .env_remove("no_proxy");
    for name in ["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN", "HF_TOKEN_PATH"] {
        command.env_remove(name);
    }
    command
}

fn ran(command: &mut Command) -> Ran {
    rlhf_test_support::ran(command.output().expect("rlhf starts"))
}

/// Runs the program on the hub's model.
fn run(scene: &Scene, hub: &Hub, out: &str) -> Ran {
    scene.rank(DONE);
    let words = ["run", "sums.rlhf", "base=org/small", "--out", out];
    ran(&mut online(scene, hub, &words))
}

/// The messages without the breaks between their lines.
fn printed(ran: &Ran) -> String {
    let words = format!("{} {}", ran.out, ran.err);
    let words = words.split_whitespace().filter(|word| *word != "│");
    words.collect::<Vec<_>>().join(" ")
}

/// The files whose content was asked for.
fn downloaded(requests: &[HubRequest]) -> Vec<&str> {
    let contents = requests.iter().filter(|request| request.method == "GET" && !request.path.contains("/api/"));
    // A large file is requested twice: from the hub, then from the storage server that it redirects to.
    let contents =
        contents.filter(|request| request.path.contains("/store/") || !request.path.ends_with(".safetensors"));
    contents.filter_map(|request| request.path.rsplit('/').next()).collect()
}

#[test]
fn dataset_is_downloaded_once_and_then_cached() {
    let hub = Hub::new(&[
        ("datasets/org/sums/README.md", "# Sums"),
        ("datasets/org/sums/data/train-00000-of-00001.jsonl", ROWS),
        ("datasets/org/sums/data/test.jsonl", ROWS),
    ]);
    let scene = with_data("org/sums");
    let run = |out: &str| {
        let words = ["run", "sums.rlhf", "--out", out];
        ran(&mut online(&scene, &hub, &words))
    };

    let first = run("first");
    assert_eq!(first.code, 0, "{}{}", first.out, first.err);
    assert!(first.out.contains("downloading org/sums (1 file"), "{}", first.out);
    assert_eq!(downloaded(&hub.take_requests()), ["README.md", "train-00000-of-00001.jsonl"]);

    let job: Value = serde_json::from_str(&scene.read("first/job.json")).expect("a job");
    let path = job["graph"]["data"][0]["path"].as_str().expect("a path");
    let snapshot = format!("datasets--org--sums/snapshots/{COMMIT}");
    assert!(path.ends_with(&snapshot), "{path}");
    let kept = std::path::Path::new(path).join("data/train-00000-of-00001.jsonl");
    assert_eq!(std::fs::read_to_string(kept).expect("a file"), ROWS);

    let second = run("second");
    assert_eq!(second.code, 0, "{}{}", second.out, second.err);
    assert_eq!(hub.take_requests(), []);

    // The dataset's rows are checked like a file's.
    let wrong = scene.read("sums.rlhf").replace("answer: text", "answer: text, level: int from \"question\"");
    scene.write("wrong.rlhf", &wrong);
    let ran = scene.rlhf(&["check", "wrong.rlhf"]);
    assert!(printed(&ran).contains("D302"), "{}", printed(&ran));
}

#[test]
fn setup_downloads_the_model_and_the_dataset_of_an_offline_run() {
    let scene = with_data("org/sums");
    let hub = Hub::new(&[
        ("datasets/org/sums/train.jsonl", ROWS),
        ("org/small/config.json", &scene.read("model/config.json")),
        ("org/small/model.safetensors", "the weights"),
        ("org/small/tokenizer.json", &scene.read("model/tokenizer.json")),
    ]);
    scene.write(&format!("cache/libtorch/2.16.0/small/torch/lib/libtorch_cpu{}", std::env::consts::DLL_SUFFIX), "");

    let setup = ran(online(&scene, &hub, &["setup", "sums.rlhf", "base=org/small"]).env("CUDA_VISIBLE_DEVICES", ""));
    assert_eq!(setup.code, 0, "{}", setup.err);
    scene.train(&["sums.rlhf", "base=org/small"]);
}

#[test]
fn compat_tokenizer_is_downloaded_for_an_offline_run() {
    let scene = with_data("org/sums");
    let hub = Hub::new(&[
        ("datasets/org/sums/train.jsonl", ROWS),
        ("org/small/config.json", &scene.read("model/config.json")),
        ("org/small/model.safetensors", "the weights"),
        ("org/small/tokenizer-compat/README.md", "unused"),
        ("org/small/tokenizer-compat/tokenizer.json", &scene.read("model/tokenizer.json")),
        ("org/small/tokenizer-compat/tokenizer_config.json", "{}"),
    ]);
    let run = ran(&mut online(&scene, &hub, &["run", "sums.rlhf", "base=org/small", "--out", "first"]));
    assert_eq!(run.code, 0, "{}", printed(&run));

    let names = downloaded(&hub.take_requests()).join(" ");
    assert!(names.contains("tokenizer_config.json") && !names.contains("README.md"), "{names}");
    scene.train(&["sums.rlhf", "base=org/small", "--out", "second"]);
}

#[test]
fn image_folder_is_downloaded_with_the_images_of_its_split() {
    let hub = Hub::new(&[
        ("datasets/org/sums/train/metadata.jsonl", ROWS),
        ("datasets/org/sums/train/scans/1.png", "one"),
        ("datasets/org/sums/test/metadata.jsonl", ROWS),
        ("datasets/org/sums/test/2.png", "two"),
    ]);
    let scene = with_data("org/sums");
    let run = ran(&mut online(&scene, &hub, &["run", "sums.rlhf"]));

    assert_eq!(run.code, 0, "{}", printed(&run));
    assert_eq!(downloaded(&hub.take_requests()), ["metadata.jsonl", "1.png"]);
}

#[test]
fn partial_dataset_is_completed_by_the_next_run() {
    let more = ROWS.lines().next().expect("a row");
    let hub = Hub::new(&[
        ("datasets/org/sums/train-00000-of-00002.jsonl", ROWS),
        ("datasets/org/sums/train-00001-of-00002.jsonl", more),
    ]);
    let scene = with_data("org/sums");
    let run = |out: &str| {
        let words = ["run", "sums.rlhf", "--out", out];
        ran(&mut online(&scene, &hub, &words))
    };

    hub.fault("00001-of", Fault::Status(403, String::new()));
    let broken = run("broken");
    assert_eq!(broken.code, 1, "{}", printed(&broken));
    assert!(printed(&broken).contains("status 403"), "{}", printed(&broken));

    hub.clear_faults();
    hub.take_requests();
    assert_eq!(run("whole").code, 0);
    assert_eq!(downloaded(&hub.take_requests()), ["train-00001-of-00002.jsonl"]);
}

#[test]
fn uncached_dataset_fails_an_offline_run_but_not_a_check() {
    let scene = with_data("org/sums");
    let ran = scene.rlhf(&["run", "sums.rlhf"]);
    assert_eq!(ran.code, 1);
    let printed = printed(&ran);
    assert!(printed.contains("`org/sums` is not on this machine"), "{printed}");
    assert!(printed.contains("HF_HUB_OFFLINE forbids it"), "{printed}");

    // `check` downloads no dataset, so it passes.
    let ran = scene.rlhf(&["check", "sums.rlhf"]);
    assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);
}

#[test]
fn download_fetches_only_the_weights_in_the_index() {
    let scene = Scene::scripted();
    let hub = with_model(&scene);
    let first = run(&scene, &hub, "first");
    assert_eq!(first.code, 0, "{}", printed(&first));

    let mut files: Vec<String> = downloaded(&hub.take_requests()).into_iter().map(String::from).collect();
    files.sort();
    assert_eq!(
        files,
        [
            "config.json",
            "model-1-of-2.safetensors",
            "model-2-of-2.safetensors",
            "model.safetensors.index.json",
            "tokenizer.json",
            "tokenizer_config.json"
        ]
    );

    // A snapshot's files are symlinks to blobs.
    let weights = format!("hub/models--org--small/snapshots/{COMMIT}/model-1-of-2.safetensors");
    let link = std::fs::read_link(scene.path(&weights)).expect("a link");
    assert!(link.starts_with("../../blobs"), "{}", link.display());
    assert_eq!(scene.read(&weights), "the first half");
    assert_eq!(scene.read("hub/models--org--small/refs/main"), COMMIT);

    assert_eq!(run(&scene, &hub, "second").code, 0);
    assert_eq!(hub.take_requests(), []);
}

#[test]
fn download_resumes_at_the_byte_where_it_broke() {
    let scene = Scene::scripted();
    let hub = with_model(&scene);
    hub.fault("store/org/small/model-2", Fault::Disconnect(4));
    let ran = run(&scene, &hub, "first");
    assert_eq!(ran.code, 0, "{}", printed(&ran));

    let requests = hub.take_requests();
    let ranges = requests.iter().filter_map(|request| request.range.as_deref());
    // One request goes to the hub, and one to its storage server.
    assert_eq!(ranges.collect::<Vec<_>>(), ["bytes=4-"; 2]);
    let weights = format!("hub/models--org--small/snapshots/{COMMIT}/model-2-of-2.safetensors");
    assert_eq!(scene.read(&weights), "the second half");
}

#[test]
fn download_reuses_a_partial_file_unless_it_is_damaged() {
    for (partial, ranges) in [("the sec", 2), ("another", 2), ("longer than it can be", 0)] {
        let scene = Scene::scripted();
        let hub = with_model(&scene);
        let name = mock_hub::hash("the second half");
        scene.write(&format!("hub/models--org--small/blobs/{name}.incomplete"), partial);

        let ran = run(&scene, &hub, "first");
        assert_eq!(ran.code, 0, "{}", printed(&ran));
        let requests = hub.take_requests();
        assert_eq!(requests.iter().filter(|request| request.range.is_some()).count(), ranges, "{partial}");
        let weights = format!("hub/models--org--small/snapshots/{COMMIT}/model-2-of-2.safetensors");
        assert_eq!(scene.read(&weights), "the second half");
    }
}

#[test]
fn damaged_weights_are_refused() {
    let scene = Scene::scripted();
    let hub = with_model(&scene);
    hub.fault("store/org/small/model-2", Fault::Damaged);
    let broken = run(&scene, &hub, "first");
    assert_eq!(broken.code, 1);
    assert!(printed(&broken).contains("corrupt: its SHA-256"), "{}", printed(&broken));
    assert_eq!(run(&scene, &hub, "second").code, 0);
}

#[test]
fn incomplete_snapshot_works_offline_and_is_completed_online() {
    let scene = Scene::scripted();
    let hub = with_model(&scene);
    assert_eq!(run(&scene, &hub, "first").code, 0);

    // Other tools leave such a partial snapshot if they need fewer files.
    let folder = "hub/models--org--small";
    std::fs::remove_dir_all(scene.path(&format!("{folder}/.files"))).expect("a folder");
    let file = format!("{folder}/snapshots/{COMMIT}/tokenizer_config.json");
    std::fs::remove_file(scene.path(&file)).expect("a link");
    hub.take_requests();

    // Offline, the partial snapshot is used.
    let words = ["run", "sums.rlhf", "base=org/small", "--out", "offline"];
    assert_eq!(scene.rlhf(&words).code, 0);

    hub.fault("/api/", Fault::Status(403, String::new()));
    let refused = run(&scene, &hub, "refused");
    assert_eq!(refused.code, 0, "{}", printed(&refused));
    assert!(printed(&refused).contains("using the cached copy of"), "{}", printed(&refused));

    hub.clear_faults();
    hub.take_requests();
    // The blob is cached, so it is linked, not fetched.
    assert_eq!(run(&scene, &hub, "second").code, 0);
    assert!(downloaded(&hub.take_requests()).is_empty());
    assert_eq!(scene.read(&file), "{}");
    assert_eq!(run(&scene, &hub, "third").code, 0);
    assert_eq!(hub.take_requests(), []);
}

/// A hub with `org/small`, and `org/other` with this configuration and these further files.
fn with_other(scene: &Scene, config: &str, files: &[&str]) -> Hub {
    let small_config = scene.read("model/config.json");
    let tokenizer = scene.read("model/tokenizer.json");
    let names: Vec<String> = files.iter().map(|file| format!("org/other/{file}")).collect();
    let mut hub_files = vec![
        ("org/small/config.json", small_config.as_str()),
        ("org/small/tokenizer.json", &tokenizer),
        ("org/small/model.safetensors", "weights"),
        ("org/other/config.json", config),
    ];
    hub_files.extend(names.iter().map(|name| (name.as_str(), tokenizer.as_str())));
    scene.write("two.rlhf", &format!("{PROGRAM}\nmodel other = causal(\"org/other\")\n"));
    Hub::new(&hub_files)
}

#[test]
fn unsupported_model_is_refused_before_weights_are_fetched() {
    let encoder =
        r#"{"architectures": ["BertForSequenceClassification"], "id2label": {"0": "POSITIVE", "1": "NEGATIVE"}}"#;
    let cases = [
        (
            r#"{"architectures": ["MambaForCausalLM"]}"#,
            &["tokenizer.json", "model.safetensors"][..],
            "`org/other`: architecture `MambaForCausalLM` is not supported",
        ),
        (
            encoder,
            &["vocab.txt", "model.safetensors"],
            r#"python("std.classifier:Classifier", args: { model: "org/other", label: "POSITIVE" })"#,
        ),
        (
            r#"{"model_type": "llama"}"#,
            &["tokenizer.json", "pytorch_model.bin"],
            "the hub has no model.safetensors for it",
        ),
    ];

    for (config, files, expected) in cases {
        for verb in [&["check"][..], &["run"], &["run", "--plan", "auto"]] {
            let scene = Scene::scripted();
            let hub = with_other(&scene, config, files);
            scene.rank(DONE);
            let ran = ran(&mut online(&scene, &hub, &[verb, &["two.rlhf", "base=org/small"]].concat()));
            assert_eq!(ran.code, 1, "{verb:?}: {}", printed(&ran));
            assert_eq!(printed(&ran).matches(expected).count(), 1, "{verb:?}: {}", printed(&ran));
            assert!(hub.take_requests().iter().all(|request| !request.path.contains("safetensors")));
        }
    }
}

#[test]
fn check_names_the_models_that_it_could_not_inspect() {
    let scene = Scene::scripted();
    let hub = with_other(&scene, r#"{"model_type": "mamba"}"#, &[]);
    let check = |words: &[&str]| ran(&mut online(&scene, &hub, &[&["check"], words].concat()));

    let unseen = check(&["two.rlhf", "--no-scripts"]);
    assert_eq!((unseen.code, hub.take_requests()), (0, vec![]));
    assert!(printed(&unseen).contains("`org/other` was not checked"), "{}", printed(&unseen));

    let nowhere = check(&["sums.rlhf", "base=org/nowhere"]);
    assert!(printed(&nowhere).contains("`org/nowhere` was not checked"), "{}", printed(&nowhere));

    assert_eq!(check(&["two.rlhf"]).code, 1);
    hub.take_requests();
    // The configuration is in the cache now.
    assert_eq!((check(&["two.rlhf", "--no-scripts"]).code, hub.take_requests()), (1, vec![]));
}

#[test]
fn uncached_chat_template_is_fetched_before_the_data_check() {
    let scene = Scene::scripted();
    let config = scene.read("model/config.json");
    let tokenizer = scene.read("model/tokenizer.json");
    let kept = [("config.json", &*config), ("tokenizer.json", &tokenizer), ("model.safetensors", "weights")];
    for (file, text) in kept {
        scene.write(&format!("hub/models--org--small/snapshots/{COMMIT}/{file}"), text);
    }
    scene.write("hub/models--org--small/refs/main", COMMIT);

    let hub = Hub::new(&[
        ("org/small/config.json", &config),
        ("org/small/tokenizer.json", &tokenizer),
        ("org/small/model.safetensors", "weights"),
        ("org/small/chat_template.jinja", "{{ messages[0].content }}"),
    ]);
    let chatting = PROGRAM.replace("(policy, question", "(policy, chat(question)");
    scene.write("sums.rlhf", &chatting);

    let offline = scene.rlhf(&["check", "sums.rlhf", "base=org/small"]);
    assert!(printed(&offline).contains("D310"), "{}", printed(&offline));

    let ran = run(&scene, &hub, "out");
    assert_eq!(ran.code, 0, "{}", printed(&ran));
    assert_eq!(downloaded(&hub.take_requests()), ["chat_template.jinja"]);
}

#[test]
fn token_is_sent_to_the_hub_but_not_to_its_storage() {
    let scene = Scene::scripted();
    let hub = with_model(&scene);
    scene.rank(DONE);
    let words = ["run", "sums.rlhf", "base=org/small"];
    let ran = ran(online(&scene, &hub, &words).env("HF_TOKEN", "secret"));
    assert_eq!(ran.code, 0, "{}", printed(&ran));

    for request in hub.take_requests() {
        let wanted = (!request.path.starts_with("/store/")).then_some("Bearer secret");
        assert_eq!(request.token.as_deref(), wanted, "{}", request.path);
    }
}

#[test]
fn hub_errors_come_with_advice() {
    let cases: [(u16, &str, bool, &[&str]); 6] = [
        (
            401,
            "X-Error-Code: GatedRepo\r\nX-Error-Message: Access to model org/small is restricted.\r\n",
            false,
            &["gated: Access to model org/small is restricted.", "/org/small, then log in"],
        ),
        (
            403,
            "X-Error-Code: GatedRepo\r\n",
            true,
            &["gated", "/org/small with the account whose token is in HF_TOKEN"],
        ),
        (
            401,
            "X-Error-Message: Invalid credentials in Authorization header\r\n",
            true,
            &["does not accept the token in HF_TOKEN", "/settings/tokens"],
        ),
        (401, "X-Error-Code: RepoNotFound\r\n", false, &["has no such public model", "hf auth login"]),
        (404, "X-Error-Code: RepoNotFound\r\n", true, &["has no such model", "HF_TOKEN may not have access"]),
        (
            429,
            "Retry-After: 3600\r\n",
            false,
            &["is rate-limiting this machine", "wait 3600 s", "the partial download is kept"],
        ),
    ];

    for (status, headers, token, wanted) in cases {
        let scene = Scene::scripted();
        let hub = with_model(&scene);
        hub.fault("small", Fault::Status(status, headers.into()));
        scene.rank(DONE);
        let mut command = online(&scene, &hub, &["run", "sums.rlhf", "base=org/small"]);
        if token {
            command.env("HF_TOKEN", "secret");
        }

        let ran = ran(&mut command);
        assert_eq!(ran.code, 1, "{}", printed(&ran));
        for words in wanted {
            assert!(printed(&ran).contains(words), "{words}: {}", printed(&ran));
        }
        assert!(!printed(&ran).contains("secret"));
    }
}

#[test]
fn hub_requests_use_the_proxy_of_the_environment() {
    let scene = Scene::scripted();
    let hub = with_model(&scene);
    scene.rank(DONE);
    let mut command = online(&scene, &hub, &["run", "sums.rlhf", "base=org/small"]);
    command.env("HF_ENDPOINT", "http://hub.test").env("http_proxy", &hub.url);
    let ran = ran(&mut command);
    assert_eq!(ran.code, 0, "{}", printed(&ran));

    let requests = hub.take_requests();
    // The hub's storage host is in NO_PROXY.
    let proxied = requests.iter().filter(|request| request.path.starts_with("http://hub.test/"));
    let direct = requests.iter().filter(|request| request.path.starts_with("/store/"));
    assert_eq!((proxied.count(), direct.count()), (requests.len() - 2, 2));
}

#[test]
fn concurrent_runs_download_each_file_once() {
    let scene = Scene::scripted();
    let hub = with_model(&scene);
    scene.rank(DONE);
    let start = |out: &str| {
        let words = ["run", "sums.rlhf", "base=org/small", "--out", out];
        let mut command = online(&scene, &hub, &words);
        command.stdout(std::process::Stdio::piped());
        command.stderr(std::process::Stdio::piped());
        command.spawn().expect("rlhf starts")
    };
    for child in [start("first"), start("second")] {
        let ran = rlhf_test_support::ran(child.wait_with_output().expect("it ends"));
        assert_eq!(ran.code, 0, "{}", printed(&ran));
    }

    let requests = hub.take_requests();
    let mut files = downloaded(&requests);
    files.sort();
    let total = files.len();
    files.dedup();
    assert_eq!(files.len(), total, "{files:?}");
}

#[test]
fn resumed_run_keeps_its_original_checkpoint() {
    let scene = Scene::scripted();
    let hub = with_model(&scene);
    assert_eq!(run(&scene, &hub, "first").code, 0);
    let job = scene.read("first/job.json");
    let snapshot = scene.path(&format!("hub/models--org--small/snapshots/{COMMIT}"));
    let snapshot = snapshot.display().to_string();
    assert!(job.contains(&snapshot), "{job}");

    // Pretend that the model's id resolved to this directory when the run began.
    let earlier = scene.path("model").display().to_string();
    let state = "first/resume-state";
    scene.write(&format!("{state}/job.json"), &job.replace(&snapshot, &earlier));
    scene.write(&format!("{state}/state.json"), r#"{"iteration": 1, "evaluated": false}"#);

    let resume = || {
        let ran = scene.rlhf(&["run", "--resume", "first"]);
        assert_eq!(ran.code, 0, "{}", printed(&ran));
        let job: Value = serde_json::from_str(&scene.read("first/job.json")).expect("a job");
        (job["checkpoints"][0].clone(), printed(&ran))
    };
    assert_eq!(resume().0, earlier);

    std::fs::remove_file(scene.path("model/model.safetensors")).expect("it exists");
    let (now, printed) = resume();
    assert_eq!(now, snapshot);
    assert!(printed.contains("which no longer exists"), "{printed}");
}

#[test]
fn interrupt_ends_a_download_and_keeps_the_partial_file() {
    let scene = Scene::scripted();
    let hub = with_model(&scene);
    scene.rank(DONE);
    hub.fault("store/org/small/model-2", Fault::Stall(4));
    let words = ["run", "sums.rlhf", "base=org/small"];
    let mut command = online(&scene, &hub, &words);
    command.env("HF_HUB_DOWNLOAD_TIMEOUT", "3600");
    command.stdout(std::process::Stdio::null());
    let mut child = command.spawn().expect("rlhf starts");

    while partial_files(&scene) != [b"the "] {
        assert!(child.try_wait().expect("a process").is_none(), "it ended");
        std::thread::sleep(std::time::Duration::from_millis(5));
    }

    let pid = rustix::process::Pid::from_child(&child);
    let interrupt = rustix::process::Signal::INT;
    rustix::process::kill_process(pid, interrupt).expect("it runs");
    let ended = child.wait().expect("it ends");
    assert_eq!(ended.signal(), Some(interrupt.as_raw()));

    assert_eq!(run(&scene, &hub, "second").code, 0);
    let requests = hub.take_requests();
    assert!(requests.iter().any(|request| request.range.as_deref() == Some("bytes=4-")));
    assert!(partial_files(&scene).is_empty());
}

/// The contents of the partial downloads in the cache.
fn partial_files(scene: &Scene) -> Vec<Vec<u8>> {
    let entries = std::fs::read_dir(scene.path("hub/models--org--small/blobs")).into_iter().flatten().flatten();
    let partial = entries.map(|entry| entry.path()).filter(|path| path.extension() == Some("incomplete".as_ref()));
    partial.filter_map(|path| std::fs::read(path).ok()).collect()
}

#[test]
fn download_is_safe_from_a_writer_that_its_lock_does_not_exclude() {
    use std::io::Write;

    let scene = Scene::scripted();
    let hub = with_model(&scene);
    let blob = format!("hub/models--org--small/blobs/{}", mock_hub::hash("the second half"));
    scene.write(&format!("{blob}.incomplete"), "the sec");
    let mut other_machine =
        std::fs::File::options().append(true).open(scene.path(&format!("{blob}.incomplete"))).unwrap();

    assert_eq!(run(&scene, &hub, "first").code, 0);
    other_machine.write_all(b"ond half").unwrap();
    assert_eq!(scene.read(&blob), "the second half");
}

#[test]
fn damaged_weights_in_the_cache_are_named_with_the_way_to_replace_them() {
    for damaged in ["the second hal", "the sec the second half", "the sekond half"] {
        let scene = Scene::scripted();
        let hub = with_model(&scene);
        assert_eq!(run(&scene, &hub, "first").code, 0);
        let name = mock_hub::hash("the second half");
        let blob = format!("hub/models--org--small/blobs/{name}");
        scene.write(&blob, damaged);

        let refused = run(&scene, &hub, "second");
        let output = printed(&refused).replace(['│', ' ', '\n'], "");
        assert_eq!(refused.code, 1, "{output}");
        assert!(output.contains("model-2-of-2.safetensors`isdamaged") && output.contains(&blob), "{output}");

        std::fs::remove_file(scene.path(&blob)).unwrap();
        assert_eq!(run(&scene, &hub, "third").code, 0);
        assert_eq!(scene.read(&blob), "the second half");
    }
}

/// The layout is that of huggingface_hub's `utils/_shared_blobs.py`.
#[test]
fn damaged_weights_in_the_shared_store_are_named_with_the_way_to_replace_them() {
    let scene = Scene::scripted();
    let hub = with_model(&scene);
    assert_eq!(run(&scene, &hub, "first").code, 0);

    let blob = scene.path(&format!("hub/models--org--small/blobs/{}", mock_hub::hash("the second half")));
    let shared = format!("blobs/5c/{}", "5c".repeat(32));
    let stored = format!("hub/{shared}");
    scene.write(&stored, "the second half");
    std::fs::remove_file(&blob).unwrap();
    std::os::unix::fs::symlink(format!("../../{shared}"), &blob).unwrap();
    assert_eq!(run(&scene, &hub, "intact").code, 0);

    scene.write(&stored, "the second hal");
    let refused = run(&scene, &hub, "damaged");
    let output = printed(&refused).replace(['│', ' ', '\n'], "");
    assert_eq!(refused.code, 1, "{output}");
    assert!(output.contains("isdamaged:itsSHA-256") && output.contains(&stored), "{output}");

    std::fs::remove_file(scene.path(&stored)).unwrap();
    assert_eq!(run(&scene, &hub, "replaced").code, 0);
    assert_eq!(std::fs::read_to_string(blob).unwrap(), "the second half");
}

#[test]
fn damaged_config_or_tokenizer_in_the_cache_is_named_with_the_way_to_replace_it() {
    for file in ["config.json", "tokenizer.json"] {
        let scene = Scene::scripted();
        let hub = with_model(&scene);
        assert_eq!(run(&scene, &hub, "first").code, 0);
        let blob = scene.path(&format!("hub/models--org--small/snapshots/{COMMIT}/{file}")).canonicalize().unwrap();
        std::fs::write(&blob, "{\"cut").unwrap();

        let output = printed(&run(&scene, &hub, "second")).replace(['│', ' ', '\n'], "");
        assert!(output.contains(&format!("delete{}", blob.display())), "{output}");
        std::fs::remove_file(blob).unwrap();
        assert_eq!(run(&scene, &hub, "third").code, 0);
    }
}

#[test]
fn etag_cannot_name_a_file_outside_the_cache() {
    let scene = Scene::scripted();
    let hub = with_model(&scene);
    let etag = format!("ETag: {}\r\n", scene.path("outside").display());
    hub.fault("/config.json", Fault::Status(200, etag));
    let ran = run(&scene, &hub, "run");
    assert!(printed(&ran).contains("sent no ETag"), "{}", printed(&ran));
    assert!(!scene.exists("outside"));
}

#[test]
fn check_refuses_an_adapter_whose_revision_the_hub_lacks() {
    let scene = Scene::scripted();
    let hub = with_model(&scene);
    hub.fault("/revision/v9", Fault::Status(404, "X-Error-Code: RevisionNotFound\r\n".into()));
    let config = r#"{"peft_type": "LORA", "base_model_name_or_path": "org/small", "revision": "v9"}"#;
    scene.write("adapter/adapter_config.json", config);

    let checked = ran(&mut online(&scene, &hub, &["check", "sums.rlhf", "base=./adapter"]));
    assert!(checked.code != 0 && printed(&checked).contains("has no revision `v9`"), "{checked:?}");
}
