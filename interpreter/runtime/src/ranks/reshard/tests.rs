//! Reshards weights from every layout to every other and back. Ranks are threads of one world.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rlhf_comm::World;
use rlhf_comm::gloo::{Gloo, Rendezvous, meeting_point};
use rlhf_comm::recorded::Recorded;
use rlhf_plan::layout::Layout;
use rlhf_plan::program::CopyId;

use super::*;
use crate::model::{Dtype, Model, ModelPart};
use crate::ranks::messages::HEADER;

const RANKS: usize = 8;

/// A llama with two layers, four heads and two key heads.
fn fixture() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/llama-tied-gqa")
}

/// All layouts of the model on up to eight ranks; those of three replicas use ZeRO-3.
fn layouts() -> Vec<Mesh> {
    let mut all = vec![];
    for (tp, pp) in [(1, 1), (2, 1), (4, 1), (1, 2), (2, 2), (4, 2)] {
        for dp in 1..=RANKS / (tp * pp) {
            let plain = Layout { dp, tp, pp, ..Layout::default() };
            let zero = if dp == 3 { 3 } else { 0 };
            let layout = Layout { zero, ..plain };
            // Some begin behind rank 0, so that meshes overlap in part.
            let first = (RANKS - layout.ranks()) * (dp % 2);
            all.push(Mesh { first, layout });
        }
    }
    all
}

/// This rank's shard of the model, read from the checkpoint.
fn held(mesh: &Mesh, rank: usize) -> Option<Tensor> {
    let at = mesh.coordinates(rank)?;
    let part = ModelPart { shard: mesh.shard(at), ..ModelPart::whole() };
    let model = Model::load_part(&fixture(), Dtype::F32, &part).expect("a model");
    Some(match mesh.layout.zero {
        3 => model.share_of(at.dp, mesh.layout.dp),
        _ => model.flat().shallow_clone(),
    })
}

/// One rank's test: a round trip keeps every bit, and no more elements are sent than necessary.
fn every_pair(world: Arc<dyn World>) {
    let rank = world.rank();
    let recorded = Recorded::new(world);
    let all: Vec<usize> = (0..RANKS).collect();
    let mut messages = Messages::new(recorded.dedicated_group("messages", &all).expect("a group"), Device::Cpu);
    let config = Config::load(&fixture()).expect("a shape");
    let meshes = layouts();
    let own: Vec<Option<Tensor>> = meshes.iter().map(|mesh| held(mesh, rank)).collect();
    let matrices = ShardMap::new(&config);
    for (i, from) in meshes.iter().enumerate() {
        for (j, to) in meshes.iter().enumerate() {
            let topic = Topic::Weights(CopyId((i * meshes.len() + j) as u32));
            let mut back = own[i].as_ref().map(Tensor::zeros_like);
            let there = own[j].as_ref().map(Tensor::zeros_like);
            let clone = |t: &Option<Tensor>| t.as_ref().map(Tensor::shallow_clone);
            for (source, target, buffers) in
                [(from, to, [clone(&own[i]), clone(&there)]), (to, from, [clone(&there), clone(&back)])]
            {
                let plan =
                    ReshardPlan::new(&config, (source, Buffer::Weights), target, &Machines::blocks(RANKS, RANKS));
                let plan = plan.expect("a way");
                let holdings = [source, target].map(|m| matrices.held(m, Buffer::Weights));
                let least = reallocate::lower_bound(&holdings[0], &holdings[1], &|_| 0);
                assert_eq!(plan.0.traffic(&|_| 0).ranks, least.ranks, "{source:?} {target:?}");
                let before = recorded.bytes_sent();
                let [sends, takes] = buffers;
                plan.execute(topic, (sends, takes), Device::Cpu, &mut messages).expect("it arrives");
                let transfers = plan.0.rounds.iter().flatten();
                let mine = transfers.filter(|t| t.from == rank && t.to != rank);
                let bytes = mine.map(|t| HEADER + 4 * t.pieces.iter().map(|p| p.size() as i64).sum::<i64>());
                assert_eq!(recorded.bytes_sent() - before, bytes.sum::<i64>() as u64);
            }
            if let (Some(there), Some(own)) = (&there, &own[j]) {
                assert!(there.equal(own), "{from:?} to {to:?} on rank {rank}");
            }
            if let (Some(back), Some(own)) = (back.take(), &own[i]) {
                assert!(back.equal(own), "{to:?} back to {from:?} on rank {rank}");
            }
        }
    }
}

#[test]
fn weights_reach_every_layout_and_come_back_bit_for_bit_by_the_least_traffic() {
    let meet = meeting_point();
    let run = |rank: usize, meet: String| {
        move || {
            let rendezvous = Rendezvous { rank, ranks: RANKS, meet: &meet, timeout: Duration::from_secs(60) };
            every_pair(Arc::new(Gloo::meet(&rendezvous).expect("all ranks meet")));
        }
    };
    let threads = (0..RANKS).map(|rank| std::thread::spawn(run(rank, meet.clone())));
    for thread in threads.collect::<Vec<_>>() {
        thread.join().expect("every rank agrees");
    }
}
