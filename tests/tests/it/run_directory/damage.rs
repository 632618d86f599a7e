//! A damaged resume state is refused with the file's name, or resumes with the right bits.

use std::fs;
use std::ops::Range;

use proptest::prelude::Rng;
use proptest::test_runner::{RngAlgorithm, TestRng};
use rlhf_test_support::{Scene, root};

use super::{shell, weights, words};

const FILES: [&str; 6] =
    ["shard-00000.safetensors", "shard-00001.safetensors", "state.json", "job.json", "index.json", "tensors.json"];

#[test]
fn damaged_state_is_never_trained_on() {
    assert_damage_is_detected(0..24);
}

#[test]
fn slow_state_damaged_in_200_ways_is_refused_or_resumes_exactly() {
    assert_damage_is_detected(24..224);
}

fn assert_damage_is_detected(seeds: Range<u8>) {
    let scene = Scene::new();
    // Full weights, open responses and a pool.
    let program = fs::read_to_string(root().join("tests/stored/run-format-4/program.rlhf")).expect("a program");
    scene.write("p.rlhf", &program.replace("lora: { rank: 2 }, ", ""));
    scene.train(&words("p.rlhf --layout d2z1 --out good --iterations 2"));
    shell(&scene, "cp -R good later; cp -R good whole");
    scene.train(&words("--resume later --iterations 3"));
    scene.train(&words("--resume whole --ranks 1"));

    let mut resumed = 0;
    for seed in seeds.clone() {
        shell(&scene, "rm -rf run; cp -R good run");
        let name = FILES[usize::from(seed) % FILES.len()];
        let path = scene.path(&format!("run/resume-state/{name}"));
        match damaged(&scene, name, seed) {
            Some(bytes) => fs::write(path, bytes).expect("a file"),
            None => fs::remove_file(path).expect("a file"),
        }

        let ran = scene.rlhf(&words("run --resume run --ranks 1 --threads 1"));
        if ran.code == 0 {
            assert!(weights(&scene, "run") == weights(&scene, "whole"), "seed {seed}: {name}");
            resumed += 1;
        } else {
            assert!(ran.code == 1 && ran.err.contains(name), "seed {seed}: {name}: {}", ran.err);
            assert_eq!(scene.read("run/metrics.jsonl"), scene.read("good/metrics.jsonl"), "seed {seed}");
        }
    }

    println!("{resumed} of {} resumed", seeds.len());
    assert!(resumed < seeds.len() / 4);
}

/// The bytes of a file after the damage of a seed; `None` if it is missing.
fn damaged(scene: &Scene, name: &str, seed: u8) -> Option<Vec<u8>> {
    let read = |run: &str, name: &str| scene.bytes(&format!("{run}/resume-state/{name}"));
    let mut bytes = read("good", name);
    let mut rng = TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]);
    let mut below = |limit: usize| rng.next_u64() as usize % limit;

    let length = bytes.len();
    // A shard begins with its header, and ends with responses and checksums.
    let offset = [below(length), below(length.min(5000)), length - 1 - below(length.min(400))][below(3)];

    match usize::from(seed) / FILES.len() {
        1 | 4 => return Some(read("later", name)),
        2 | 5 => return None,
        6 => return Some(read("good", FILES[(usize::from(seed) % FILES.len()) ^ 1])),
        kind if kind % 4 == 0 => bytes[offset] ^= 1 << below(8),
        kind if kind % 4 == 1 => bytes.truncate(offset),
        kind if kind % 4 == 2 => bytes[offset..length.min(offset + 1 + below(4096))].fill(0),
        // The JSON stays valid.
        _ => {
            let digit = (offset..length).chain(0..offset).find(|offset| bytes[*offset].is_ascii_digit())?;
            bytes[digit] ^= 1;
        }
    }
    Some(bytes)
}
