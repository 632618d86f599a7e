//! The files that one rank of 1,024 opens to resume, against fake peers.

use std::collections::BTreeSet;
use std::mem::MaybeUninit;
use std::path::Path;
use std::process::{Command, Stdio};

use rlhf_base::save_index::SaveIndex;
use rlhf_comm::fake::Fake;
use rlhf_plan::job::Job;
use rlhf_runtime::model::io::state_shard::{index_shards, write_shard};
use rlhf_runtime::model::io::stored_state::{MOMENTS, WEIGHTS, tensor_name};
use rlhf_runtime::model::{Buffer, Config, Dtype, LazyTensor, Model, ModelPart};
use rlhf_test_support::{Checkpoint, Scene, executable, ran};
use rustix::fs::inotify;
use serde_json::{Value, json};
use tch::{Device, Kind, Tensor};

use super::words;

const RANKS: usize = 1024;

const PROGRAM: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(1e-3))
step over sums[B: 1024], iterations: 2 {
  gold = answer(question, answer)[T: ..8]
  train policy { minimize -mean(logp(policy, gold)) }
}
"#;

#[test]
fn slow_one_rank_of_1024_opens_few_files_to_resume() {
    let scene = Scene::new();
    Checkpoint::new(1).with_mlps_of(2048).write(&scene.path("model"));
    scene.write("p.rlhf", PROGRAM);
    scene.write("sums.jsonl", &scene.read("sums.jsonl").repeat(RANKS));
    scene.write("small.rlhf", &PROGRAM.replace("1024", "2"));
    scene.train(&words("small.rlhf --out small --iterations 1"));

    let state = scene.path("state");
    for layout in ["d256t2p2z1", "d512t2z3"] {
        scene.train(&["p.rlhf", "--layout", layout, "--only-rank", "517", "--iterations", "1", "--out", layout]);
        let job: Job = serde_json::from_str(&scene.read(&format!("{layout}/job.json"))).expect("a job");
        if !state.exists() {
            write_state(&scene, &job, &state);
        }
        let job = Job { resume: Some(state.display().to_string()), iterations: None, ..job };
        scene.write("job.json", &json!(job).to_string());

        let opened = opened_files(&state, || {
            let mut rank = Command::new(executable("rlhf-rank"));
            rank.args(["run", "job.json"]).current_dir(scene.path("")).stdin(Stdio::piped()).stdout(Stdio::piped());
            let mut rank = rank.spawn().expect("it starts");
            // Keep standard input open: a rank stops when it closes.
            let _input = rank.stdin.take();
            let ran = ran(rank.wait_with_output().expect("it ends"));
            assert!(ran.code == 0 && ran.out.contains(r#""event":"done","iteration":2"#), "{}", ran.out);
        });
        println!("{layout}: {opened:?}");
        assert!((4..100).contains(&opened.len()), "{layout}: {opened:?}");
    }
}

/// Writes the shard that each rank of the job would save.
fn write_state(scene: &Scene, job: &Job, dir: &Path) {
    let config = Config::load(&scene.path("model")).expect("a model");
    let mesh = job.placement.calls.values().last().expect("it trains");
    let shard = |rank| {
        let part = ModelPart::of(&Fake::new(rank, RANKS).expect("a rank"), mesh, Device::Cpu).expect("groups")?;
        let model = Model::blank(&config, Dtype::F32, &part).expect("a model");
        let mut tensors = vec![];
        for part in model.owned_parts(Buffer::Weights, model.flat()) {
            let shape = part.rectangle.shape();
            for buffer in [WEIGHTS, MOMENTS[0], MOMENTS[1]] {
                let values = LazyTensor::fallible(Kind::Float, &shape, move || {
                    Ok(Tensor::full(shape, 0.01, tch::kind::FLOAT_CPU))
                });
                tensors.push((part.rectangle.label(&tensor_name("policy", buffer, part.tensor)), values));
            }
        }
        write_shard(Some(dir), "id", rank, tensors).expect("a shard")
    };

    let mut index = SaveIndex::new(dir, "id");
    index_shards(&mut index, (0..RANKS).filter_map(shard).collect()).expect("a table");
    assert_eq!(index.files.len(), RANKS + 1);

    let mut state: Value = serde_json::from_str(&scene.read("small/resume-state/state.json")).expect("JSON");
    state["shards"] = (0..RANKS).collect();
    index.write("state.json", &state.to_string()).and_then(|()| index.finish()).expect("an index");
}

fn opened_files(dir: &Path, work: impl FnOnce()) -> BTreeSet<String> {
    let watch = inotify::init(inotify::CreateFlags::NONBLOCK).expect("inotify");
    inotify::add_watch(&watch, dir, inotify::WatchFlags::OPEN).expect("a watch");
    work();

    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut events = inotify::Reader::new(&watch, &mut buffer);
    let mut names = BTreeSet::new();
    while let Ok(event) = events.next() {
        names.extend(event.file_name().map(|name| name.to_string_lossy().into_owned()));
    }
    names
}
