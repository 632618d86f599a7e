//! Secrets: the environment variables that reward code sees, and the redaction of a service's keys.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use rlhf_test_support::Scene;

/// Runs one iteration with this reward; gives whether it succeeded, and its messages.
fn run(scene: &Scene, source: &str) -> (bool, String) {
    let program = format!(
        r#"/// The service.
param url: text = "{}"

data sums = jsonl("sums.jsonl") {{ question: text }}
model policy = causal("./model")
reward fine(t: text) -> float = {source}
step over sums[B: 1], iterations: 1 {{
  roll = generate(policy, question)[T: ..2]
  log fine: mean(fine(roll.text))
}}
"#,
        std::fs::read_to_string(scene.path("url")).unwrap_or_default()
    );
    scene.write("p.rlhf", &program);

    let mut command = scene.command(&["run", "p.rlhf", "--threads", "1"]);
    command.env("HF_TOKEN", "of-the-hub").env("JUDGE_KEY", "of-the-judge").env("LD_LIBRARY_PATH", "/mine");
    let output = command.output().expect("rlhf starts");
    (output.status.success(), String::from_utf8_lossy(&output.stderr).into())
}

#[test]
fn rewards_inherit_only_declared_secrets_and_the_users_library_path() {
    let scene = Scene::new();
    scene.write("json.py", "raise SystemExit('the working directory was searched')\n");
    scene.write(
        "own/fine.py",
        "import os\ndef fine(t):\n    os.system('env > seen')\n    return len(os.environ['JUDGE_KEY'])\n",
    );

    for source in ["python(\"own/fine.py:fine\"", "command(\"sh -c 'env > seen; sed s/.*/1/'\""] {
        scene.write("seen", "");
        let (succeeded, stderr) = run(&scene, &format!("{source}, env: [\"JUDGE_KEY\"])"));
        assert!(succeeded, "{stderr}");
        let environment = scene.read("seen");
        assert!(environment.contains("of-the-judge") && !environment.contains("of-the-hub"), "{source}");
        assert!(environment.lines().any(|line| line == "LD_LIBRARY_PATH=/mine"), "{source}");
    }

    // Neither a default nor `otherwise` lets code continue without a variable that it reads.
    scene.write("own/early.py", "import os\nKEY = os.getenv('JUDGE_KEY')\nfine = len\n");
    scene.write("own/script", "# needs no $HF_TOKEN\nHF_TOKEN= grade ${JUDGE_KEY:-none}\n");
    for source in ["python(\"own/fine.py:fine\"", "python(\"own/early.py:fine\"", "command(\"sh own/script\""] {
        let (succeeded, stderr) = run(&scene, &format!("{source}, otherwise: 0)"));
        assert!(!succeeded && stderr.contains("R417") && stderr.contains("[\"JUDGE_KEY\"]"), "{stderr}");
    }
}

#[test]
fn service_token_is_sent_but_never_shown() {
    let scene = Scene::new();
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("it is bound");
    // The service answers 401, and echoes the credentials that it received.
    let service = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().expect("a request");
        let lines = BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
        let keys: String = lines.filter(|line| line.contains("of-the")).collect();
        write!(stream, "HTTP/1.1 401 No\r\ncontent-length: {}\r\n\r\n{keys}", keys.len()).expect("an answer");
        (keys, stream)
    });

    scene.write("url", &format!("http://me:of-the-user@{address}/score?key=of-the-query"));
    let (_, stderr) = run(&scene, "http(url, token: \"JUDGE_KEY\")");
    assert!(stderr.contains(&format!("http://{address}/score")) && stderr.contains("401"), "{stderr}");
    assert!(service.join().expect("it answered").0.contains("Bearer of-the-judge"));

    assert_eq!(scene.rlhf(&["report", "runs/p-1"]).code, 0);
    for shown in [stderr, scene.read("runs/p-1/report.html")] {
        assert!(!shown.contains("of-the"), "{shown}");
    }
    assert!(!scene.read("runs/p-1/job.json").contains("of-the-judge"));

    let (succeeded, stderr) = run(&scene, "http(url, token: \"NOT_SET\")");
    assert!(!succeeded && stderr.contains("`NOT_SET` does not contain a token"), "{stderr}");
}
