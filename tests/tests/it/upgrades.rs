//! `--continue` and sweeps, after an upgrade has changed a shipped program.

use std::process::Command;

use rlhf_test_support::Scene;

const PROGRAM: &str = r#"
param lr: float in 0..1 = 1e-3
param batch: int in 1.. = 1
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(lr))
step over sums[B: batch], iterations: 3 {
  demo = answer(question, answer)[T: ..4]
  train policy { minimize -mean(logp(policy, demo)) }
}
"#;

/// Makes the scene a clone that ships `text` as `sft`.
fn ship(scene: &Scene, text: &str) {
    scene.write("algorithms/sft.rlhf", text);
    for command in
        ["init", "add algorithms", "-c user.name=a -c user.email=a@example.com -c commit.gpgsign=false commit -m a"]
    {
        let git = Command::new("git").args(command.split(' ')).current_dir(scene.path("")).output();
        assert!(git.unwrap().status.success());
    }
}

#[track_caller]
fn expect(scene: &Scene, command: &str, code: i32, message: &str) {
    let mut command = scene.command(&Vec::from_iter(command.split(' ')));
    let output = command.args(["--threads", "1"]).env("RLHF_ROOT", scene.path("")).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(code) && text.contains(message), "{text}");
}

#[test]
fn continue_flag_resumes_the_stored_copy_of_an_unedited_program() {
    let scene = Scene::new();
    ship(&scene, PROGRAM);
    expect(&scene, "run sft batch=2 --out whole", 0, "");
    expect(&scene, "run sft batch=2 --out run --iterations 1", 0, "");

    let upgraded = format!("param warm: int = 1{}", PROGRAM.replace("1e-3", "1e-4"));
    scene.write("algorithms/sft.rlhf", &upgraded);
    expect(&scene, "run sft batch=2 --out run --continue", 2, "has changed");

    ship(&scene, &upgraded);
    expect(&scene, "run sft --out run --continue", 2, "`batch` was 2 and is 1");
    expect(&scene, "run sft batch=2 warm=2 --out run --continue", 2, "`warm`");
    expect(&scene, "run algorithms/sft.rlhf batch=2 --out run --continue", 0, "stored copy");
    assert!(scene.bytes("run/policy/model.safetensors") == scene.bytes("whole/policy/model.safetensors"));
}

#[test]
fn sweep_extended_after_an_upgrade_runs_the_stored_program() {
    let scene = Scene::new();
    ship(&scene, PROGRAM);
    expect(&scene, "sweep sft batch=1,2 --out sweep", 0, "");

    ship(&scene, &PROGRAM.replace("1e-3", "1e-4"));
    expect(&scene, "sweep sft batch=1,2,3 --out sweep", 0, "stored copy");
    assert_eq!(scene.read("sweep/batch=3/seed-0/program.rlhf"), PROGRAM);
}
