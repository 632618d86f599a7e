//! The releases of libtorch: the lists that must agree, and the record in the real rank executable.

use rlhf_test_support::{Scene, ran, root};
use serde_json::Value;

use crate::tidy::find_uses;

const HEADER: &str = "setup/include/older_libtorch.h";

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap()
}

/// The versions in `releases.json`, the newest first.
fn versions() -> Vec<String> {
    let releases: Vec<Value> = serde_json::from_str(&read("interpreter/driver/src/launch/releases.json")).unwrap();
    releases.iter().map(|release| release["version"].as_str().unwrap().into()).collect()
}

fn minor(version: &str) -> &str {
    version.split('.').nth(1).unwrap()
}

#[test]
fn libtorch_operators_that_older_releases_lack_are_not_called() {
    let header = read(HEADER);
    let operators =
        header.lines().filter_map(|line| line.strip_prefix("ABSENT(")?.strip_suffix(')')?.split(' ').next_back());
    // tch writes a leading underscore as `internal_`, and may put `f_` before a name and an overload's name after it.
    let names = Vec::from_iter(
        operators.map(|name| name.strip_prefix('_').map_or(name.into(), |rest| format!("internal_{rest}"))),
    );
    assert!(names.iter().any(|name| name == "internal_philox_normal"), "{names:?}");

    let names = Vec::from_iter(names.iter().map(String::as_str));
    for folder in ["kernels/", "interpreter/"] {
        assert_eq!(find_uses(folder, &names), Vec::<String>::new());
    }
}

#[test]
fn libtorch_releases_are_the_same_in_the_header_and_the_requirements() {
    let versions = versions();
    let newest = &versions[0];
    let oldest = versions.last().unwrap();

    let range = format!("TORCH_VERSION_MINOR >= {} && TORCH_VERSION_MINOR <= {}", minor(oldest), minor(newest));
    assert!(read(HEADER).contains(&range), "{range}");
    for path in ["setup/requirements.txt", "setup/requirements-small.txt"] {
        assert!(read(path).contains(&format!("\ntorch=={newest}\n")), "{path}");
    }
    assert!(read("pyproject.toml").contains(&format!("torch==2.{}.*", minor(newest))));
}

#[test]
fn libtorch_release_of_the_rank_is_recorded_and_all_others_are_refused() {
    let scene = Scene::new();
    let linked = read(&format!("{}/version.py", rlhf_test_support::variable("LIBTORCH")));
    scene.write(&format!("torch/lib/libtorch_cpu{}", std::env::consts::DLL_SUFFIX), "");

    let (own, others): (Vec<_>, Vec<_>) =
        versions().into_iter().partition(|version| linked.contains(&format!("__version__ = '2.{}.", minor(version))));
    for version in others {
        scene.write("torch/build-version", &version);
        let refusal = ran(scene.command(&["doctor"]).env("LIBTORCH", "torch").output().unwrap());

        let message = Vec::from_iter(refusal.err.split_whitespace().filter(|word| *word != "│")).join(" ");
        let reason = format!("is libtorch {version}, but rlhf was built against 2.{}", minor(&own[0]));
        assert!(message.contains(&reason), "{message}");
    }
}
