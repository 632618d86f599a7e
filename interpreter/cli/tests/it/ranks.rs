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

/// `rlhf run` with ranks that note their processes; `wrong` is what one of them does.
fn command(scene: &Scene, words: &[&str], wrong: &str) -> Command {
    let program = ["run", "sums.rlhf", "batch=6"];
    let words: Vec<&str> = program.iter().chain(words).copied().collect();
    let mut command = scene.command(&words);
    command
        .env("RLHF_RANK", stand_in())
        .env("STAND_IN", wrong)
        .env("STAND_IN_PIDS", scene.path("pids"))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

fn run(scene: &Scene, words: &[&str], wrong: &str) -> Ran {
    rlhf_test_support::ran(command(scene, words, wrong).output().expect("rlhf starts"))
}

/// Whether a process runs. One that has ended may be kept in the table until its parent looks.
fn runs(pid: &str) -> bool {
    let state = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = state.rsplit(") ").next().unwrap_or_default();
    !state.is_empty() && !state.starts_with(['Z', 'X'])
}

/// Waits until every process that noted itself has ended; how many did.
fn all_ended(scene: &Scene) -> usize {
    let text = scene.read("pids");
    let mut left: Vec<&str> = text.lines().collect();
    while !left.is_empty() {
        left.retain(|pid| runs(pid));
        std::thread::sleep(Duration::from_millis(5));
    }
    text.lines().count()
}

fn has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part} is not in:\n{text}");
    }
}

#[test]
fn several_ranks_meet_and_rank_0_speaks_for_all() {
    let scene = six_rows();
    let ran = run(&scene, &["--ranks", "3"], "");
    assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);
    has(&ran.out, &["  3/3     3.0000 ", "3 iterations in"]);
    assert_eq!(ran.out.matches("  3/3 ").count(), 1, "{}", ran.out);
    // Each has a worker.
    assert_eq!(all_ended(&scene), 6);
    for log in ["rank.log", "ranks/1.log", "ranks/2.log"] {
        assert_eq!(scene.read(&format!("runs/sums-1/{log}")), "");
    }
}

#[test]
fn one_rank_is_told_of_no_others() {
    let scene = six_rows();
    let ran = run(&scene, &["--ranks", "1"], "");
    assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);
    has(&ran.out, &["  3/3     1.0000 "]);
    assert!(!scene.exists("runs/sums-1/ranks"));
}

/// A rank is killed; it is named with its place and its last words, and nothing is left.
fn dies(rank: usize, moment: usize, place: &str) {
    let scene = six_rows();
    let ran = run(&scene, &["--ranks", "3"], &format!("{rank} die {moment}"));
    assert_eq!(ran.code, 1, "{}{}", ran.out, ran.err);
    let who = format!("rank {rank} of 3 stopped {place}");
    let log = match rank {
        0 => "rank.log".to_string(),
        _ => format!("ranks/{rank}.log"),
    };
    let said = format!("rank {rank} is about to die");
    has(&ran.err, &["R402", &who, "signal 9", &log, &said]);
    assert!(!ran.err.contains("closed by peer"), "{}", ran.err);
    assert_eq!(all_ended(&scene), 6);
}

#[test]
fn whichever_rank_dies_it_is_named_and_the_others_end() {
    for rank in 0..3 {
        dies(rank, 1, "during `roll` of iteration 1");
        dies(rank, 3, "during `roll` of iteration 3");
    }
}

#[test]
fn ranks_that_still_wait_for_one_that_died_are_ended() {
    dies(1, 0, "before the first iteration");
}

#[test]
fn a_rank_that_leaves_without_a_word_explains_more_than_those_that_miss_it() {
    let scene = six_rows();
    let ran = run(&scene, &["--ranks", "3"], "1 quit 2");
    assert_eq!(ran.code, 1);
    has(&ran.err, &["rank 1 of 3 stopped during `roll`", "exit code 7"]);
    assert_eq!(ran.err.matches("R402").count(), 1, "{}", ran.err);
    all_ended(&scene);
}

#[test]
fn the_error_of_a_rank_is_shown_and_not_what_follows_from_it() {
    for rank in 0..3 {
        let scene = six_rows();
        let ran = run(&scene, &["--ranks", "3", "--json"], &format!("{rank} say 2"));
        assert_eq!(ran.code, 1);
        has(&ran.err, &["R401", &format!("rank {rank} says no")]);
        assert!(!ran.err.contains("R402"), "{}", ran.err);
        assert_eq!(ran.out.matches("R401").count(), 1, "{}", ran.out);
        all_ended(&scene);
    }
}

#[test]
fn relaunch_tells_a_killed_rank_from_an_error_of_the_program() {
    for (wrong, code, record) in [("1 die 1", 75, "cluster 0\n"), ("1 say 1", 1, "program\n")] {
        let scene = six_rows();
        // The folder is in a run directory, whose links are not followed.
        std::os::unix::fs::symlink(scene.path("model"), scene.path("failures")).expect("a link");
        let mut command = command(&scene, &["--ranks", "2"], wrong);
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
        has(&ran.err, &[&format!("{name}={value}")]);
    }
}

#[test]
fn a_rank_that_hangs_at_the_end_does_not_keep_the_run() {
    let scene = six_rows();
    let ran = run(&scene, &["--ranks", "3"], "2 hang 4");
    assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);
    has(&ran.err, &["rank 2 did not exit after the run finished"]);
    has(&ran.out, &["3 iterations in"]);
    assert_eq!(all_ended(&scene), 6);
}

/// Starts a run and waits until its first iteration is shown.
fn started(scene: &Scene, wrong: &str) -> (Child, BufReader<std::process::ChildStdout>) {
    let words = ["--ranks", "3", "--iterations", "100000"];
    let mut child = command(scene, &words, wrong).spawn().expect("rlhf starts");
    let mut out = BufReader::new(child.stdout.take().expect("it is piped"));
    let mut line = String::new();
    while !line.starts_with("     1/100000") {
        line.clear();
        assert_ne!(out.read_line(&mut line).expect("text"), 0);
    }
    (child, out)
}

#[test]
fn an_interrupt_ends_all_ranks_in_good_order() {
    let scene = six_rows();
    let (child, mut out) = started(&scene, "");
    kill_process(Pid::from_child(&child), Signal::INT).expect("it runs");
    let mut rest = String::new();
    out.read_to_string(&mut rest).expect("text");
    let ran = rlhf_test_support::ran(child.wait_with_output().expect("it ends"));
    assert_eq!(ran.code, 130, "{}", ran.err);
    has(&ran.err, &["saving and stopping"]);
    has(&rest, &["stopped early"]);
    assert_eq!(all_ended(&scene), 6);
}

#[test]
fn a_second_interrupt_ends_ranks_that_do_not_answer() {
    let scene = six_rows();
    let (mut child, mut out) = started(&scene, "1 hang 2");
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
    assert_eq!(all_ended(&scene), 6);
}

#[test]
fn no_rank_outlives_the_command() {
    let scene = six_rows();
    let (mut child, _out) = started(&scene, "1 hang 2");
    child.kill().expect("it runs");
    child.wait().expect("it ends");
    assert_eq!(all_ended(&scene), 6);
}

/// Starts what torchrun would: a process per rank.
fn cluster(scene: &Scene, words: &[&str], wrong: &str) -> Vec<Ran> {
    let port = std::net::TcpListener::bind("127.0.0.1:0").and_then(|l| l.local_addr());
    let port = port.expect("a free port").port().to_string();
    let start = |rank: usize| {
        let mut command = command(scene, words, wrong);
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
fn started_by_a_cluster_each_process_is_one_rank_and_the_first_has_the_terminal() {
    let scene = six_rows();
    let all = cluster(&scene, &[], "");
    assert_eq!((all[0].code, all[1].code), (0, 0), "{}{}", all[0].err, all[1].err);
    has(&all[0].out, &["run   runs/sums-job-night", "  3/3     2.0000 "]);
    assert_eq!((all[1].out.as_str(), all[1].err.as_str()), ("", ""));
    assert!(scene.exists("runs/sums-job-night/ranks/1.log"));
    assert!(scene.exists("runs/sums-job-night/manifest.json"));
    assert_eq!(all_ended(&scene), 4);
}

#[test]
fn a_process_of_a_cluster_may_start_several_ranks() {
    let scene = six_rows();
    let all = cluster(&scene, &["--ranks", "6"], "");
    assert_eq!((all[0].code, all[1].code), (0, 0), "{}{}", all[0].err, all[1].err);
    has(&all[0].out, &["  3/3     6.0000 "]);
    assert_eq!(all_ended(&scene), 12);
    let scene = six_rows();
    let all = cluster(&scene, &["--ranks", "3"], "");
    assert_eq!((all[0].code, all[1].code), (2, 2));
    has(&all[0].err, &["3 ranks cannot be divided among the 2 processes"]);
}

#[test]
fn when_a_rank_of_a_cluster_dies_its_process_says_so_and_all_fail() {
    let scene = six_rows();
    let all = cluster(&scene, &[], "1 die 2");
    assert_eq!((all[0].code, all[1].code), (1, 1));
    has(&all[1].err, &["rank 1 of 2 stopped during `roll`", "signal 9"]);
    has(&all[0].err, &["rank 0 of 2 stopped", "because others were lost"]);
    all_ended(&scene);
}
