//! The sizes that the check of disk space assumes, against the files of real saves.

use std::path::Path;

use rlhf_driver::plan::placement;
use rlhf_driver::run::{SaveSettings, SaveSize};
use rlhf_plan::job::Job;
use rlhf_test_support::Checkpoint;

use super::{PROGRAM, scene, words};

/// Bytes of a directory's files, in blocks of 4 kB.
fn bytes_on_disk(dir: &Path) -> f64 {
    let files = dir.read_dir().into_iter().flatten().flatten().flat_map(|entry| entry.metadata());
    files.map(|file| file.len().next_multiple_of(4096) as f64).sum()
}

#[test]
fn slow_save_size_bounds_real_saves_closely() {
    for (checkpoint, options, layout) in [
        // Many small tensors have large headers.
        (Checkpoint::new(1).with_experts(64), "", "d2z3"),
        (Checkpoint::new(1).with_mlps_of(2048), "dtype: bf16, ", "t2"),
        (Checkpoint::new(1).with_mlps_of(2048), "lora: { rank: 16 }, ", "d1"),
    ] {
        let scene = scene("pass");
        checkpoint.write(&scene.path("model"));
        scene.write("p.rlhf", &PROGRAM.replace("optim:", &format!("{options}optim:")));
        scene.train(&words(&format!("p.rlhf --layout {layout} --iterations 1 --out run")));

        let job: Job = serde_json::from_str(&scene.read("run/job.json")).expect("a job");
        let settings = SaveSettings::of(&job);
        let shapes = placement::shapes(&job.graph, &settings.checkpoints, &scene.path("")).expect("a model");
        let size = SaveSize::of(&settings, &shapes);

        let real = |name: &str| bytes_on_disk(&scene.path("run").join(name));
        for (assumed, real) in
            [(size.models, real("policy") + real("policy-adapter")), (size.state, real("resume-state"))]
        {
            assert!((real..1.1 * real).contains(&assumed), "{options}{layout}: {assumed} for {real} bytes");
        }
    }
}
