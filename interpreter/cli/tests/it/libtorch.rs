//! The choice of a job's libtorch and rank executable, with a mock driver and a mock package index.
#![cfg(target_os = "linux")]

use std::process::Command;

use rlhf_test_support::{executable, root};

use crate::devices::{Machine, NO_GPU, OFFLINE, OLD_DRIVER, SEARCH, assert_contains};

/// The libraries of a libtorch for GPUs.
const WHOLE: [&str; 2] = ["libtorch_cuda.so", "libmock_cublas.so"];

/// An executable that records a release as `rlhf-rank` does, notes its own name, and starts the scripted rank.
const RANK_SOURCE: &str = r#"
#include <stdlib.h>
#include <unistd.h>
__attribute__((used, section("rlhf_libtorch"))) const char release[] = RELEASE;
int main(int, char **arguments) { setenv("STARTED_AS", arguments[0], 1); execv("rank.sh", arguments); }
"#;

fn compile_rank(machine: &Machine, name: &str, release: &str) {
    let source = RANK_SOURCE.replace("RELEASE", &format!("{release:?}"));
    machine.0.write("rank.cpp", &source.replace("rank.sh", &machine.0.path("rank.sh").display().to_string()));
    let status = Command::new("c++").args(["rank.cpp", "-o", name]).current_dir(machine.0.path("")).status();
    assert!(status.unwrap().success());
}

#[test]
fn libtorch_of_another_release_than_the_ranks_is_never_loaded() {
    let machine = Machine::new();
    compile_rank(&machine, "rank-2.11", "2.11");
    let rank = machine.0.path("rank-2.11").display().to_string();
    let rank = ("RLHF_RANK", &*rank);

    machine.install("users", "2.11.0+cpu", &[]);
    machine.run("", &[rank, SEARCH, NO_GPU, OFFLINE], "cpu");
    machine.assert_rank_had("users/torch/lib");
    assert_contains(&machine.0.read("run/manifest.json"), r#""libtorch": "2.11""#);

    // The user replaces PyTorch after the build.
    for version in ["2.16.0+cpu", "2.99.0", "2.1.1"] {
        machine.install("users", version, &[]);
        let reason = format!("is libtorch {version}, but rlhf was built against 2.11");
        assert_contains(&machine.rlhf("run sums.rlhf", &[rank, SEARCH, NO_GPU, OFFLINE], 1), &reason);
        assert_contains(&machine.rlhf("run sums.rlhf", &[rank, ("LIBTORCH", "users/torch"), NO_GPU], 1), &reason);
    }

    machine.install("cache/libtorch/2.11.0/small", "2.11.0+cu130", &[]);
    machine.run("", &[rank, SEARCH, NO_GPU, OFFLINE], "cpu");
    machine.assert_rank_had("2.11.0/small/torch/lib");
}

#[test]
fn libtorch_without_a_build_for_the_driver_names_the_release_to_build_against() {
    let machine = Machine::new();
    compile_rank(&machine, "rank-2.16", "2.16");
    let rank = machine.0.path("rank-2.16").display().to_string();

    for (words, release) in [
        ("run sums.rlhf --device cuda", "2.14"),
        ("setup --cuda 12.4", "2.14"),
        ("setup --cuda 12.8 --capability 12.0", "2.13"),
    ] {
        let output = machine.rlhf(words, &[("RLHF_RANK", &rank), SEARCH, OLD_DRIVER, OFFLINE], 1);
        assert_contains(&output, "rlhf was built against libtorch 2.16, whose build cu132 needs driver 580");
        assert_contains(&output, &format!("RLHF_LIBTORCH_RELEASE={release}"));
    }
}

#[test]
fn slow_wheel_takes_its_second_rank_executable_on_a_driver_for_cuda_12() {
    let machine = Machine::with_index();
    std::fs::copy(executable("rlhf"), machine.0.path("rlhf")).unwrap();
    compile_rank(&machine, "rlhf-rank", "2.16");
    compile_rank(&machine, "rlhf-rank-cu12", "2.13");

    for (driver, rank, build) in
        [("13000", "rlhf-rank\n", "2.16.0/cu132"), ("12040", "rlhf-rank-cu12\n", "2.13.0/cu126")]
    {
        let original = machine.command("run sums.rlhf --device cuda", &[SEARCH, ("RLHF_DRY_DRIVER", driver)]);
        let mut copy = Command::new(machine.0.path("rlhf"));
        copy.args(original.get_args()).current_dir(machine.0.path(""));
        for (name, value) in original.get_envs() {
            match value {
                Some(value) => copy.env(name, value),
                None => copy.env_remove(name),
            };
        }

        assert!(copy.env_remove("RLHF_RANK").status().unwrap().success());
        machine.assert_rank_had(rank);
        machine.assert_rank_had(&format!("{build}/torch/lib"));
    }
}

#[test]
fn chosen_cuda_builds_follow_the_support_matrix_of_pytorch() {
    const TABLE: &str = "
from probe_gpus import Version, choose_builds
for cuda, capability, machine, expected in [
    ((13, 2), (9, 0), 'x86_64', 'cu130 cu132 cu126 cu128 cu129'),
    ((13, 0), (7, 5), 'x86_64', 'cu130 cu126 cu128 cu129 cu132'),
    ((13, 0), (7, 0), 'x86_64', 'cu126'),
    ((13, 0), (6, 0), 'x86_64', 'cu126'),
    ((12, 0), (8, 9), 'x86_64', 'cu126 cu128 cu129'),
    ((12, 9), (9, 0), 'x86_64', 'cu126 cu128 cu129'),
    ((12, 8), (12, 0), 'x86_64', 'cu128 cu129'),
    ((13, 0), (12, 0), 'x86_64', 'cu130 cu128 cu129 cu132'),
    ((11, 8), (8, 0), 'x86_64', ''),
    ((12, 4), (3, 7), 'x86_64', ''),
    ((12, 6), (9, 0), 'aarch64', 'cu126 cu128 cu129'),
    ((13, 0), (7, 5), 'aarch64', ''),
]:
    builds, obstacles = choose_builds(Version(*cuda), Version(*capability), machine)
    assert builds == expected.split() and len(builds) + len(obstacles) == 5, (cuda, capability, builds)
";
    let folder = root().join("interpreter/driver/src/hardware");
    assert!(Command::new("python3").args(["-B", "-c", TABLE]).current_dir(folder).status().unwrap().success());
}

#[test]
fn slow_libtorch_search_skips_an_unsuitable_installed_torch() {
    let machine = Machine::with_index();
    machine.install("cache/libtorch/2.13.0/cu126", "2.13.0+cu126", &WHOLE);

    for (version, libraries, device, taken) in [
        ("2.13.0+cpu", &WHOLE[..0], "cpu", "users"),
        ("2.13.0+cpu", &WHOLE[..0], "cuda", "cu126"),
        ("2.13.0+cu126", &WHOLE[..1], "cuda", "cu126"),
        ("2.13.0a0+eb65b36914.nv26.02", &WHOLE, "cpu", "cu126"),
        ("2.13.0+cu130", &WHOLE, "cuda", "cu126"),
        ("2.13.0+cu126", &WHOLE, "cuda", "users"),
    ] {
        machine.install("users", version, libraries);
        machine.run(&format!("--device {device}"), &[SEARCH, OLD_DRIVER, OFFLINE], device);
        machine.assert_rank_had(&format!("{taken}/torch/lib"));
    }
}

#[test]
fn slow_download_suits_the_driver_and_the_gpu() {
    let blackwell = [("RLHF_DRY_DRIVER", "12080"), ("RLHF_DRY_CAPABILITY", "120")];
    for (card, build) in [
        (&[][..], "2.16.0/cu132"),
        (&[OLD_DRIVER], "2.14.1/cu126"),
        (&[("RLHF_DRY_CAPABILITY", "70")], "2.14.1/cu126"),
        (&blackwell, "2.13.0/cu129"),
    ] {
        let machine = Machine::with_index();
        machine.run("", &[card, &[SEARCH]].concat(), "cuda");
        machine.assert_rank_had(&format!("{build}/nvidia/cublas/lib"));
        assert_contains(&machine.0.read(&format!("cache/libtorch/{build}/torch/version.py")), &build.replace('/', "+"));
    }
}

#[test]
fn slow_launch_gets_a_libtorch_for_gpus_before_it_submits() {
    const LAUNCH: &str = "launch slurm sums.rlhf --gpus 8";
    let machine = Machine::with_index();
    machine.run("", &[SEARCH, NO_GPU], "cpu");

    // The login node's small libtorch is refused with the loader's reason, whether it is named or found.
    let small = ("LIBTORCH", "cache/libtorch/2.16.0/small/torch");
    assert_contains(&machine.rlhf(LAUNCH, &[small, NO_GPU], 1), "libmock_cublas.so: cannot open");
    assert_contains(&machine.rlhf(LAUNCH, &[SEARCH, NO_GPU, OFFLINE], 1), "libmock_cublas.so: cannot open");
    assert_contains(
        &machine.rlhf(&format!("{LAUNCH} --print"), &[SEARCH, NO_GPU], 0),
        "the nodes will download libtorch",
    );
    assert!(!machine.0.exists("submitted"));
    assert_contains(&machine.run("", &[SEARCH, OFFLINE], "cpu"), "could not be downloaded");

    assert_contains(&machine.rlhf(LAUNCH, &[SEARCH, NO_GPU], 0), "libtorch 2.16.0+cu132 is ready");
    assert!(!machine.0.read("submitted").contains("LIBTORCH"));
    machine.run("--device cuda", &[SEARCH, OFFLINE], "cuda");
    machine.assert_rank_had("cu132/torch/lib");
}

#[test]
fn slow_setup_prepares_an_offline_cluster() {
    let machine = Machine::with_index();
    assert_contains(&machine.rlhf("setup --cuda 550.54", &[], 2), "expected MAJOR.MINOR");
    assert_contains(&machine.rlhf("setup --cuda 11.8", &[], 2), "needs driver 525");

    let failure = machine.rlhf("setup --cuda 12.4", &[OFFLINE], 1);
    assert!(failure.contains("cu126, from RLHF_TORCH_INDEX") && !failure.contains("rlhf setup"), "{failure}");

    assert_contains(&machine.rlhf("setup sums.rlhf --cuda 12.4", &[SEARCH, NO_GPU], 0), "libtorch 2.14 (cu126) is in");
    assert_contains(
        &machine.rlhf("launch slurm sums.rlhf --gpus 8", &[SEARCH, NO_GPU, OFFLINE], 0),
        "2.14.1+cu126 is ready",
    );
    machine.run("--device cuda", &[SEARCH, OLD_DRIVER, OFFLINE], "cuda");
    machine.assert_rank_had("cu126/torch/lib");
}
