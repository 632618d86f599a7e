//! Reshards weights from every layout to every other and back. Ranks are threads of one world.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rlhf_comm::gloo::{Gloo, Rendezvous, meeting_point};
use rlhf_comm::{Combine, World};
use rlhf_plan::layout::Layout;
use rlhf_plan::program::CopyId;

use super::*;
use crate::model::{Dtype, Model, ModelPart};

const RANKS: usize = 8;

/// A llama with two layers, four heads and two key heads.
fn fixture() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/llama-tied-gqa")
}

/// All layouts of the model on up to eight ranks; those of three replicas use ZeRO-3.
fn layouts() -> Vec<Mesh> {
    let mut meshes = vec![];
    for (tp, pp) in [(1, 1), (2, 1), (4, 1), (1, 2), (2, 2), (4, 2)] {
        for dp in 1..=RANKS / (tp * pp) {
            let plain = Layout { dp, tp, pp, ..Layout::default() };
            let zero = if dp == 3 { 3 } else { 0 };
            let layout = Layout { zero, ..plain };
            // Some meshes begin after rank 0, so that meshes overlap in part.
            let first = (RANKS - layout.ranks()) * (dp % 2);
            meshes.push(Mesh { first, layout });
        }
    }
    meshes
}

/// This rank's shard of the model, read from the checkpoint.
fn held(mesh: &Mesh, rank: usize) -> Option<Tensor> {
    let coordinates = mesh.coordinates(rank)?;
    let part = ModelPart { shard: mesh.shard(coordinates), ..ModelPart::whole() };
    let model = Model::load_part(&fixture(), Dtype::F32, &part).expect("a model");
    Some(match mesh.layout.zero {
        3 => model.share_of(coordinates.dp, mesh.layout.dp),
        _ => model.flat().shallow_clone(),
    })
}

/// One rank's test: a round trip keeps every bit, and no more elements are sent than necessary.
fn every_pair(world: Arc<dyn World>) {
    let rank = world.rank();
    let members: Vec<usize> = (0..RANKS).collect();
    let mut messages = Messages::new(world.dedicated_group("messages", &members).expect("a group"), Device::Cpu);
    let config = Config::load(&fixture()).expect("a shape");
    let meshes = layouts();
    let expected: Vec<Option<Tensor>> = meshes.iter().map(|mesh| held(mesh, rank)).collect();
    let matrices = ShardMap::new(&config);

    // Some pairs have two machines, so that ranks forward, and three waves for a whole model.
    let wave_size = held(&Mesh::default(), 0).expect("the whole model").numel() as u64 / 3;
    let in_waves =
        ReshardPlanner { rank, device: Device::Cpu, machines: Machines::blocks(RANKS, RANKS / 2), wave_size };
    let at_once = ReshardPlanner::new(rank, Device::Cpu, Machines::blocks(RANKS, RANKS));

    let mut sent_bytes = 0;
    let mut least_bytes = 0;
    for (i, from) in meshes.iter().enumerate() {
        for (j, to) in meshes.iter().enumerate().skip(i) {
            let planner = if (i + j) % 11 == 0 { &in_waves } else { &at_once };
            let topic = Topic::Weights(CopyId((i * meshes.len() + j) as u32));
            let mut returned = expected[i].as_ref().map(Tensor::zeros_like);
            let resharded = expected[j].as_ref().map(Tensor::zeros_like);
            let clone = |tensor: &Option<Tensor>| tensor.as_ref().map(Tensor::shallow_clone);

            for (source, target, buffers) in [
                (from, to, [clone(&expected[i]), clone(&resharded)]),
                (to, from, [clone(&resharded), clone(&returned)]),
            ] {
                let plan = planner.sharded(&config, (source, Buffer::Weights), target).expect("a plan");
                sent_bytes += plan.execute(topic, buffers.into(), &mut messages).expect("it arrives");
                if rank == 0 {
                    let [sources, targets] = [source, target].map(|mesh| matrices.held(mesh, Buffer::Weights));
                    least_bytes += 4 * reallocate::lower_bound(&sources, &targets, &|_| 0).ranks;
                }
            }

            if let (Some(resharded), Some(expected)) = (&resharded, &expected[j]) {
                assert!(resharded.equal(expected), "{from:?} to {to:?} on rank {rank}");
            }
            if let (Some(returned), Some(expected)) = (returned.take(), &expected[i]) {
                assert!(returned.equal(expected), "{to:?} back to {from:?} on rank {rank}");
            }
        }
    }

    let excess = Tensor::from_slice(&[sent_bytes as i64 - least_bytes as i64]);
    world.group(&members).and_then(|group| group.all_reduce(&excess, Combine::Sum)).expect("a sum");
    assert_eq!(excess.int64_value(&[0]), 0);
}

fn on_ranks(ranks: usize, test: fn(Arc<dyn World>)) {
    let meet = &meeting_point();
    std::thread::scope(|scope| {
        for rank in 0..ranks {
            scope.spawn(move || {
                let rendezvous = Rendezvous { rank, ranks, meet, timeout: Duration::from_secs(60) };
                test(Arc::new(Gloo::rendezvous(&rendezvous).expect("all ranks meet")));
            });
        }
    });
}

#[test]
fn reshard_round_trips_between_all_layouts_with_minimal_traffic() {
    on_ranks(RANKS, every_pair);
}

#[test]
fn execute_sends_two_waves_ahead_and_ends_when_its_receiver_leaves() {
    on_ranks(2, |world| {
        let mut messages = Messages::new(world.dedicated_group("messages", &[0, 1]).expect("a group"), Device::Cpu);
        let both = world.group(&[0, 1]).expect("a group");
        let topic = Topic::Weights(CopyId(0));

        if world.rank() == 0 {
            let planner =
                ReshardPlanner { rank: 0, device: Device::Cpu, machines: Machines::blocks(2, 2), wave_size: 8 };
            let row = reallocate::Tile { matrix: 0, rows: 0..1, columns: 0..80, at: 0, pitch: 80 };
            let [source, target] = [0, 1].map(|rank| RankShard { rank, tiles: vec![row.clone()] });
            let plan = planner.between(&[source], &[target]).expect("a plan");
            let weights = Tensor::ones([80], (Kind::Float, Device::Cpu));
            assert!(
                plan.execute(topic, (Some(weights), None), &mut messages)
                    .is_err_and(|fault| fault.kind == crate::fault::FaultKind::Cancelled)
            );
            messages.leave();
        } else {
            messages.leave();
            let parcels = std::iter::from_fn(|| messages.receive(topic, 0).ok());
            assert_eq!(Vec::from_iter(parcels.map(|parcel| parcel[0].numel())), [8, 8]);
        }

        // No rank closes its connections while the other reads.
        both.all_reduce(&Tensor::from(0i64), Combine::Sum).expect("a barrier");
    });
}
