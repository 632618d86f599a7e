//! `rlhf profile` on a tiny model: what it writes, never how fast anything was.

use std::collections::BTreeSet;
use std::process::Stdio;

use rlhf_plan::estimate::machine::Machine;
use rlhf_test_support::{Ran, Scene, ran};
use serde_json::Value;

const PROGRAM: &str = r#"
data sums = jsonl("sums.jsonl") { question: text }
model policy = causal("./model", dtype: f32, optim: adamw(1e-3))
model anchor = frozen(policy)
step over sums[B: 2], iterations: 1 {
  roll = generate(policy, question)[G: 2, T: ..4]
  ref  = logp(anchor, roll)
  train policy { minimize mean((logp(policy, roll) - ref) ^ 2) }
}
"#;

#[test]
fn slow_profile_measures_each_operation_once_per_size_and_rank_count() {
    let scene = Scene::new();
    scene.write("mine.rlhf", PROGRAM);
    let measure = || -> Machine {
        let ran = scene.rlhf(&["profile", "mine.rlhf", "--output", "machine.json"]);
        assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);
        serde_json::from_str(&scene.read("machine.json")).expect("a profile")
    };

    let machine = measure();
    let ranks: Vec<usize> = machine.shared.iter().map(|s| s.ranks).collect();
    assert_eq!((ranks[0], ranks.last()), (1, Some(&machine.cores)));
    for shared in &machine.shared {
        assert_eq!(shared.link.is_some(), shared.ranks > 1);
        assert!(shared.process > 0 && shared.threads > 0);

        let points = &shared.profile.points;
        assert!(points.iter().all(|point| point.seconds > 0.0));
        let key = |point: &rlhf_plan::estimate::profile::Point| (format!("{:?}", point.op), point.size as u64);
        let distinct: BTreeSet<_> = points.iter().map(key).collect();
        assert_eq!(distinct.len(), points.len());
        let operations: BTreeSet<_> = distinct.iter().map(|(op, _)| op).collect();
        assert_eq!(operations.len(), 8, "{operations:?}");
    }

    // Measured again, points are replaced.
    let again = measure();
    let counts = |m: &Machine| m.shared.iter().map(|s| s.profile.points.len()).collect::<Vec<_>>();
    assert_eq!(counts(&again), counts(&machine));
}

/// Runs a command as one task for each of `hosts`. Every host has its own cache.
fn launch(scene: &Scene, hosts: &[&str], words: &str) -> Vec<Ran> {
    let address = rlhf_comm::gloo::meeting_point();
    let start = |(task, host): (usize, &&str)| {
        let mut command = scene.command(&Vec::from_iter(words.split(' ')));
        command.env("RLHF_TASK", task.to_string()).env("RLHF_TASKS", hosts.len().to_string());
        command.env("RLHF_TASKS_HERE", hosts.iter().filter(|other| *other == host).count().to_string());
        command.env("RLHF_MEET", &address).env("RLHF_MACHINES", "2");
        command.env("NCCL_HOSTID", host).env("RLHF_CACHE", scene.path(host));
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("rlhf starts")
    };
    let tasks = Vec::from_iter(hosts.iter().enumerate().map(start));
    tasks.into_iter().map(|task| ran(task.wait_with_output().expect("rlhf ends"))).collect()
}

#[test]
fn slow_profile_under_a_launcher_measures_both_links_for_plans() {
    let scene = Scene::new();
    scene.write("mine.rlhf", PROGRAM);
    let hosts = ["a", "a", "b", "b"];
    for (task, ran) in launch(&scene, &hosts, "profile mine.rlhf --threads 1").iter().enumerate() {
        assert_eq!((ran.code, ran.out.is_empty()), (0, task > 0), "{}{}", ran.out, ran.err);
    }

    let [first, second] = ["a/profile", "b/profile"].map(|folder| {
        let file = scene.path(folder).read_dir().expect("a cache").flatten().next().expect("a profile");
        std::fs::read_to_string(file.path()).expect("text")
    });
    assert_eq!(first, second);
    let machine: Machine = serde_json::from_str(&first).expect("a profile");
    assert!(machine.shared[0].link.is_some());
    let gbps = 2.0 * machine.shared[0].network.expect("a network").link.bandwidth * 8.0 / 1e9;

    let assert_is_measured = |forecast: &str| {
        let forecast: Value = serde_json::from_str(forecast).expect("a forecast");
        assert_eq!([&forecast["cluster"], &forecast["basis"]], ["2x2:cpu", "measured"]);
        assert!((forecast["network_gbps"].as_f64().expect("a network") / gbps - 1.0).abs() < 1e-9);
    };
    scene.write("cluster.json", &first);
    assert_is_measured(&scene.rlhf(&["plan", "mine.rlhf", "--on", "cluster.json", "--json"]).out);

    for ran in launch(&scene, &hosts, "run mine.rlhf --plan auto --threads 1 --no-save --out auto") {
        assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);
    }
    assert_is_measured(&scene.read("auto/forecast.json"));
}

#[test]
fn slow_profile_refuses_machines_with_different_numbers_of_ranks() {
    let tasks = launch(&Scene::new(), &["a", "b", "a"], "profile --threads 1");
    assert!(tasks.iter().all(|ran| ran.code != 0));
    assert!(tasks.iter().any(|ran| ran.err.contains("differ in their number of ranks: 2 on ")), "{}", tasks[0].err);
}
