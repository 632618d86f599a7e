//! `--watch`: what is read is checked again when its content changes. The tests wait for output, not for time.

use std::io::{BufRead, BufReader};
use std::process::Child;
use std::sync::mpsc::{Receiver, channel};

use rlhf_test_support::Scene;
use rlhf_test_support::scripted::PROGRAM;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};

/// A running `--watch` command, with the lines of its standard output and standard error.
struct Watching {
    child: Child,
    lines: Receiver<String>,
}

impl Watching {
    fn start(scene: &Scene, words: &[&str]) -> Self {
        // One pipe for both streams keeps their lines in order.
        let (reader, writer) = std::io::pipe().expect("a pipe");
        let child = scene
            .command(words)
            .stdout(writer.try_clone().expect("a second end"))
            .stderr(writer)
            .spawn()
            .expect("rlhf starts");
        let (send, lines) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(reader).lines().map_while(Result::ok) {
                // Nobody reads on once a test is over.
                let _ = send.send(line);
            }
        });
        Watching { child, lines }
    }

    /// Waits for a line that contains `part`; gives everything up to it.
    fn until(&self, part: &str) -> String {
        let mut output = String::new();
        while let Ok(line) = self.lines.recv() {
            output += &format!("{line}\n");
            if line.contains(part) {
                return output;
            }
        }
        panic!("`{part}` is not said:\n{output}");
    }

    fn interrupt(&self) {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, Signal::INT).expect("it runs");
    }

    /// Interrupts the command. Returns its exit code and its unread output.
    fn end(mut self) -> (Option<i32>, String) {
        self.interrupt();
        let status = self.child.wait().expect("it ends");
        let rest: Vec<String> = self.lines.iter().collect();
        (status.code(), rest.join("\n"))
    }
}

impl Drop for Watching {
    fn drop(&mut self) {
        // A test that failed leaves nothing behind.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Saves atomically, as editors do: writes a temporary file and renames it.
fn save(scene: &Scene, name: &str, text: &str) {
    scene.write("beside", text);
    std::fs::rename(scene.path("beside"), scene.path(name)).expect("it is there");
}

#[test]
fn check_watch_detects_in_place_and_atomic_saves() {
    let scene = Scene::scripted();
    let watching = Watching::start(&scene, &["check", "--watch", "sums.rlhf"]);
    let output = watching.until("watching");
    assert!(output.contains("sums.rlhf: no problems ("), "{output}");
    assert!(!output.contains('\u{1b}'), "nothing is cleared in a pipe");

    scene.write("sums.rlhf", &PROGRAM.replace("mean(r)", "mean(rr)"));
    let output = watching.until("watching");
    assert!(output.contains("E010") && output.contains("sums.rlhf: 1 error"), "{output}");

    save(&scene, "sums.rlhf", PROGRAM);
    let output = watching.until("watching");
    assert!(output.contains("no problems"), "{output}");
    assert_eq!(watching.end(), (Some(0), String::new()));
}

#[test]
fn check_watch_ignores_a_save_of_the_same_text() {
    let scene = Scene::scripted();
    let watching = Watching::start(&scene, &["check", "--watch", "sums.rlhf"]);
    watching.until("watching");

    save(&scene, "sums.rlhf", PROGRAM);
    scene.write("other.rlhf", "not looked at");
    // The next output is about the following change.
    save(&scene, "sums.rlhf", &PROGRAM.replace("mean(r)", "mean(rr)"));
    let output = watching.until("watching");
    assert!(output.contains("1 error"), "{output}");
    assert_eq!(watching.end(), (Some(0), String::new()));
}

#[test]
fn check_watch_waits_for_missing_files() {
    let scene = Scene::scripted();
    let rows = scene.read("sums.jsonl");
    let program = PROGRAM
        .replace("sums.jsonl", "deep/data/sums.jsonl")
        .replace("data sums", "use \"lib/mine.rlhf\" { twice }\n\ndata sums")
        .replace("log reward: mean(r)", "log reward: mean(twice(r))");
    scene.write("sums.rlhf", &program);

    let watching = Watching::start(&scene, &["check", "--watch", "sums.rlhf"]);
    let output = watching.until("watching");
    assert!(output.contains("lib/mine.rlhf"), "{output}");

    scene.write("lib/mine.rlhf", "fn twice(x: float[..]) -> float[..] = 2 * x\n");
    let output = watching.until("deep/data/sums.jsonl");
    assert!(!output.contains("no problems"), "{output}");
    watching.until("watching");

    scene.write("deep/data/sums.jsonl", &rows);
    watching.until("no problems");

    // A folder that is deleted and created again needs a new watch.
    std::fs::remove_dir_all(scene.path("lib")).expect("it is there");
    watching.until("1 error");
    scene.write("lib/mine.rlhf", "fn twice(x: float[..]) -> float[..] = 3 * x\n");
    watching.until("no problems");
    scene.write("lib/mine.rlhf", "fn twice(x: float[..]) -> float[..] = y\n");
    watching.until("error");
    assert_eq!(watching.end().0, Some(0));
}

#[test]
fn check_watch_waits_for_a_deleted_program() {
    let scene = Scene::scripted();
    let watching = Watching::start(&scene, &["check", "--watch", "sums.rlhf"]);
    watching.until("watching");

    std::fs::remove_file(scene.path("sums.rlhf")).expect("it is there");
    watching.until("no file `sums.rlhf`");
    scene.write("sums.rlhf", PROGRAM);
    watching.until("no problems");
    assert_eq!(watching.end().0, Some(0));
}

#[test]
fn check_watch_follows_a_symlink() {
    let scene = Scene::scripted();
    scene.write("store/real.rlhf", PROGRAM);
    std::os::unix::fs::symlink("store/real.rlhf", scene.path("link.rlhf")).expect("a link");
    let watching = Watching::start(&scene, &["check", "--watch", "link.rlhf"]);
    watching.until("no problems");
    scene.write("store/real.rlhf", &PROGRAM.replace("mean(r)", "mean(rr)"));
    watching.until("1 error");
    assert_eq!(watching.end().0, Some(0));
}

#[test]
fn watch_flag_refuses_missing_files_shipped_programs_and_the_out_flag() {
    let scene = Scene::scripted();
    let ran = scene.rlhf(&["check", "--watch", "nothing.rlhf"]);
    assert_eq!(ran.code, 2, "{}", ran.err);

    for verb in ["check", "run"] {
        let ran = scene.rlhf(&[verb, "--watch", "grpo"]);
        assert_eq!(ran.code, 2, "{}", ran.err);
        assert!(ran.err.contains("rlhf new mine.rlhf --from grpo"), "{}", ran.err);
    }

    let ran = scene.rlhf(&["run", "--watch", "sums.rlhf", "--out", "here"]);
    assert!(ran.code == 2 && ran.err.contains("--out"), "{}", ran.err);
}

/// A rank that says its process id and runs until it is told to stop.
const WAITING_RANK: &str = r#"
echo '{"event":"note","text":"rank '$$' is running"}'
echo '{"event":"ready","iterations":3}'
read word
echo '{"event":"done","iteration":1,"stopped":true,"peak_memory":1}'
"#;

fn rank_of(output: &str) -> Pid {
    let line = output.lines().find(|l| l.starts_with("rank ")).expect(output);
    let number = line.split(' ').nth(1).and_then(|n| n.parse().ok());
    number.and_then(Pid::from_raw).expect(line)
}

#[test]
fn run_watch_restarts_in_a_new_directory_after_an_edit() {
    let scene = Scene::scripted();
    scene.rank(WAITING_RANK);
    let watching = Watching::start(&scene, &["run", "--watch", "sums.rlhf"]);
    let first = rank_of(&watching.until(" is running"));

    // A program that does not check is shown, and the run goes on.
    scene.write("sums.rlhf", &PROGRAM.replace("mean(r)", "mean(rr)"));
    let output = watching.until("help:");
    assert!(output.contains("E010"), "{output}");
    assert!(test_kill_process(first).is_ok(), "the first rank runs on");

    let changed = PROGRAM.replace("temperature: 1", "temperature: 0.5");
    save(&scene, "sums.rlhf", &changed);
    let output = watching.until(" is running");
    assert!(output.contains("saving and stopping"), "{output}");
    assert!(output.contains("run   runs/sums-2"), "{output}");

    let second = rank_of(&output);
    assert!(test_kill_process(first).is_err(), "the first rank ended");
    assert_eq!(scene.read("runs/sums-1/program.rlhf"), PROGRAM);
    assert_eq!(scene.read("runs/sums-2/program.rlhf"), changed);
    assert!(scene.read("runs/sums-1/manifest.json").contains("\"stopped\": true"));

    assert_eq!(watching.end().0, Some(0));
    assert!(test_kill_process(second).is_err(), "no rank is left");
    assert!(!scene.exists("runs/sums-3"));
}

#[test]
fn run_watch_waits_for_an_edit_after_a_failed_or_finished_run() {
    let scene = Scene::scripted();
    scene.rank("echo '{\"event\":\"done\",\"iteration\":3,\"stopped\":false,\"peak_memory\":1}'");
    scene.write("sums.rlhf", &PROGRAM.replace("mean(r)", "mean(rr)"));
    let watching = Watching::start(&scene, &["run", "--watch", "sums.rlhf"]);
    let output = watching.until("watching");
    assert!(output.contains("E010"), "{output}");

    save(&scene, "sums.rlhf", PROGRAM);
    let output = watching.until("watching");
    assert!(output.contains("run   runs/sums-1"), "{output}");

    scene.write("sums.jsonl", &scene.read("sums.jsonl").repeat(2));
    watching.until("run   runs/sums-2");
    watching.until("watching");
    assert_eq!(watching.end().0, Some(0));
}
