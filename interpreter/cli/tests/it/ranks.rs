//! Runs of several ranks, with `tests/launch/rank` in the place of the real ones: whatever happens to one of
//! them, the run ends, says why, and leaves no process behind.

use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rlhf_test_support::{Ran, Scene};
use rustix::process::{Pid, Signal, kill_process};

fn stand_in() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/launch/rank")
}

/// Rows that two, three and six ranks can share.
fn six_rows() -> Scene {
    let scene = Scene::scripted();
    let rows = scene.read("sums.jsonl").repeat(2);
    scene.write("sums.jsonl", &rows);
    scene
}

/// Builds `rlhf run` with mock ranks that record their pids. `fault` is `RANK ACTION ITERATION`, such as `1 die 2`.
fn command(scene: &Scene, words: &[&str], fault: &str) -> Command {
    let program = ["run", "sums.rlhf", "batch=6"];
    let words: Vec<&str> = program.iter().chain(words).copied().collect();
    let mut command = scene.command(&words);
    command
        .env("RLHF_RANK", stand_in())
        .env("STAND_IN", fault)
        .env("STAND_IN_PIDS", scene.path("pids"))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

fn run(scene: &Scene, words: &[&str], fault: &str) -> Ran {
    rlhf_test_support::ran(command(scene, words, fault).output().expect("rlhf starts"))
}

/// Whether a process is running. A zombie counts as ended.
fn is_running(pid: &str) -> bool {
    let state = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = state.rsplit(") ").next().unwrap_or_default();
    !state.is_empty() && !state.starts_with(['Z', 'X'])
}

/// Waits until all recorded processes have exited, and returns their number.
fn wait_for_all_exits(scene: &Scene) -> usize {
    let text = scene.read("pids");
    let mut left: Vec<&str> = text.lines().collect();
    while !left.is_empty() {
        left.retain(|pid| is_running(pid));
        std::thread::sleep(Duration::from_millis(5));
    }
    text.lines().count()
}

fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part} is not in:\n{text}");
    }
}

#[test]
fn multi_rank_run_reports_through_rank_0_alone() {
    let scene = six_rows();
    let ran = run(&scene, &["--ranks", "3"], "");
    assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);
    assert_contains(&ran.out, &["  3/3     3.0000 ", "3 iterations in"]);
    assert_eq!(ran.out.matches("  3/3 ").count(), 1, "{}", ran.out);
    // Three ranks, with one worker each.
    assert_eq!(wait_for_all_exits(&scene), 6);
    for log in ["rank.log", "ranks/1.log", "ranks/2.log"] {
        assert_eq!(scene.read(&format!("runs/sums-1/{log}")), "");
    }
}

#[test]
fn single_rank_run_has_no_ranks_folder() {
    let scene = six_rows();
    let ran = run(&scene, &["--ranks", "1"], "");
    assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);
    assert_contains(&ran.out, &["  3/3     1.0000 "]);
    assert!(!scene.exists("runs/sums-1/ranks"));
}

/// Kills a rank, and asserts that the error has its position and the end of its log, and that no process remains.
fn assert_death_is_reported(rank: usize, moment: usize, place: &str) {
    let scene = six_rows();
    let ran = run(&scene, &["--ranks", "3"], &format!("{rank} die {moment}"));
    assert_eq!(ran.code, 1, "{}{}", ran.out, ran.err);
    let message = format!("rank {rank} of 3 stopped {place}");
    let log = match rank {
        0 => "rank.log".to_string(),
        _ => format!("ranks/{rank}.log"),
    };
    let last_line = format!("rank {rank} is about to die");
    assert_contains(&ran.err, &["R402", &message, "signal 9", &log, &last_line]);
    assert!(!ran.err.contains("closed by peer"), "{}", ran.err);
    assert_eq!(wait_for_all_exits(&scene), 6);
}

#[test]
fn killed_rank_is_named_and_the_others_end() {
    for rank in 0..3 {
        assert_death_is_reported(rank, 1, "during `roll` of iteration 1");
        assert_death_is_reported(rank, 3, "during `roll` of iteration 3");
    }
}

#[test]
fn rank_killed_at_startup_ends_the_waiting_ranks() {
    assert_death_is_reported(1, 0, "before the first iteration");
}

#[test]
fn silent_exit_is_reported_instead_of_lost_peers() {
    let scene = six_rows();
    let ran = run(&scene, &["--ranks", "3"], "1 quit 2");
    assert_eq!(ran.code, 1);
    assert_contains(&ran.err, &["rank 1 of 3 stopped during `roll`", "exit code 7"]);
    assert_eq!(ran.err.matches("R402").count(), 1, "{}", ran.err);
    wait_for_all_exits(&scene);
}

#[test]
fn rank_error_is_reported_instead_of_lost_peers() {
    for rank in 0..3 {
        let scene = six_rows();
        let ran = run(&scene, &["--ranks", "3", "--json"], &format!("{rank} say 2"));
        assert_eq!(ran.code, 1);
        assert_contains(&ran.err, &["R401", &format!("rank {rank} says no")]);
        assert!(!ran.err.contains("R402"), "{}", ran.err);
        assert_eq!(ran.out.matches("R401").count(), 1, "{}", ran.out);
        wait_for_all_exits(&scene);
    }
}

#[test]
fn relaunch_tells_a_killed_rank_from_an_error_of_the_program() {
    for (fault, code, record) in [("1 die 1", 75, "cluster 0\n"), ("1 say 1", 1, "program\n")] {
        let scene = six_rows();
        // The folder is in a run directory, whose links are not followed.
        std::os::unix::fs::symlink(scene.path("model"), scene.path("failures")).expect("a link");
        let mut command = command(&scene, &["--ranks", "2"], fault);
        command.envs([("RLHF_RELAUNCH", "all"), ("RLHF_FAILURE_DIR", "failures")]);

        let ran = rlhf_test_support::ran(command.output().expect("rlhf starts"));
        assert_eq!((ran.code, scene.read("failures/0").as_str()), (code, record), "{}", ran.err);
        assert!(!scene.exists("model/0"));
    }
}

#[test]
fn fault_policy_refuses_invalid_variables() {
    let scene = six_rows();
    for (name, value) in [("RLHF_RELAUNCH", "yes"), ("RLHF_HEARTBEAT_TIMEOUT", "2m"), ("RLHF_HEARTBEAT_TIMEOUT", "0")] {
        let ran = rlhf_test_support::ran(command(&scene, &[], "").env(name, value).output().expect("rlhf starts"));
        assert_eq!(ran.code, 1, "{}", ran.err);
        assert_contains(&ran.err, &[&format!("{name}={value}")]);
    }
}

#[test]
fn rank_that_hangs_after_the_run_is_killed() {
    let scene = six_rows();
    let ran = run(&scene, &["--ranks", "3"], "2 hang 4");
    assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);
    assert_contains(&ran.err, &["rank 2 did not exit after the run finished"]);
    assert_contains(&ran.out, &["3 iterations in"]);
    assert_eq!(wait_for_all_exits(&scene), 6);
}

/// Starts a run and waits until its first iteration is shown.
fn start_run(scene: &Scene, fault: &str) -> (Child, BufReader<std::process::ChildStdout>) {
    let words = ["--ranks", "3", "--iterations", "100000"];
    let mut child = command(scene, &words, fault).spawn().expect("rlhf starts");
    let mut out = BufReader::new(child.stdout.take().expect("it is piped"));
    let mut line = String::new();
    while !line.starts_with("     1/100000") {
        line.clear();
        assert_ne!(out.read_line(&mut line).expect("text"), 0);
    }
    (child, out)
}

#[test]
fn interrupt_stops_all_ranks_cleanly() {
    let scene = six_rows();
    let (child, mut out) = start_run(&scene, "");
    kill_process(Pid::from_child(&child), Signal::INT).expect("it runs");
    let mut rest = String::new();
    out.read_to_string(&mut rest).expect("text");
    let ran = rlhf_test_support::ran(child.wait_with_output().expect("it ends"));

    assert_eq!(ran.code, 130, "{}", ran.err);
    assert_contains(&ran.err, &["saving and stopping"]);
    assert_contains(&rest, &["stopped early"]);
    assert_eq!(wait_for_all_exits(&scene), 6);
}

#[test]
fn second_interrupt_kills_unresponsive_ranks() {
    let scene = six_rows();
    let (mut child, mut out) = start_run(&scene, "1 hang 2");
    let pid = Pid::from_child(&child);

    kill_process(pid, Signal::INT).expect("it runs");
    let mut err = BufReader::new(child.stderr.take().expect("it is piped"));
    let mut line = String::new();
    while !line.contains("quits without saving") {
        line.clear();
        assert_ne!(err.read_line(&mut line).expect("text"), 0);
    }

    kill_process(pid, Signal::INT).expect("it runs");
    out.read_to_string(&mut line).expect("text");
    assert_eq!(child.wait().expect("it ends").code(), Some(130));
    assert_eq!(wait_for_all_exits(&scene), 6);
}

#[test]
fn ranks_exit_when_the_command_is_killed() {
    let scene = six_rows();
    let (mut child, _out) = start_run(&scene, "1 hang 2");
    child.kill().expect("it runs");
    child.wait().expect("it ends");
    assert_eq!(wait_for_all_exits(&scene), 6);
}

/// Starts what torchrun would: a process per rank.
fn cluster(scene: &Scene, words: &[&str], fault: &str) -> Vec<Ran> {
    let port = std::net::TcpListener::bind("127.0.0.1:0").and_then(|l| l.local_addr());
    let port = port.expect("a free port").port().to_string();
    let start = |rank: usize| {
        let mut command = command(scene, words, fault);
        let variables = [
            ("RANK", rank.to_string()),
            ("WORLD_SIZE", "2".into()),
            ("LOCAL_WORLD_SIZE", "2".into()),
            ("MASTER_ADDR", "127.0.0.1".into()),
            ("MASTER_PORT", port.clone()),
            ("TORCHELASTIC_RUN_ID", "night".into()),
        ];
        command.envs(variables).spawn().expect("rlhf starts")
    };
    let children: Vec<Child> = (0..2).map(start).collect();
    let ended = children.into_iter().map(Child::wait_with_output);
    ended.map(|o| rlhf_test_support::ran(o.expect("it ends"))).collect()
}

#[test]
fn launcher_processes_start_one_rank_each_and_only_the_first_prints() {
    let scene = six_rows();
    let processes = cluster(&scene, &[], "");
    assert_eq!((processes[0].code, processes[1].code), (0, 0), "{}{}", processes[0].err, processes[1].err);
    assert_contains(&processes[0].out, &["run   runs/sums-job-night", "  3/3     2.0000 "]);
    assert_eq!((processes[1].out.as_str(), processes[1].err.as_str()), ("", ""));
    assert!(scene.exists("runs/sums-job-night/ranks/1.log"));
    assert!(scene.exists("runs/sums-job-night/manifest.json"));
    assert_eq!(wait_for_all_exits(&scene), 4);
}

#[test]
fn launcher_processes_divide_the_ranks_evenly() {
    let scene = six_rows();
    let processes = cluster(&scene, &["--ranks", "6"], "");
    assert_eq!((processes[0].code, processes[1].code), (0, 0), "{}{}", processes[0].err, processes[1].err);
    assert_contains(&processes[0].out, &["  3/3     6.0000 "]);
    assert_eq!(wait_for_all_exits(&scene), 12);

    let scene = six_rows();
    let processes = cluster(&scene, &["--ranks", "3"], "");
    assert_eq!((processes[0].code, processes[1].code), (2, 2));
    assert_contains(&processes[0].err, &["3 ranks cannot be divided among the 2 processes"]);
}

#[test]
fn launcher_processes_all_fail_when_one_rank_dies() {
    let scene = six_rows();
    let processes = cluster(&scene, &[], "1 die 2");
    assert_eq!((processes[0].code, processes[1].code), (1, 1));
    assert_contains(&processes[1].err, &["rank 1 of 2 stopped during `roll`", "signal 9"]);
    assert_contains(&processes[0].err, &["rank 0 of 2 stopped", "because others were lost"]);
    wait_for_all_exits(&scene);
}
