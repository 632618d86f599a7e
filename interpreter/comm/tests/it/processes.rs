//! Ranks as processes: these tests start themselves as the other rank.

use std::env;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::Duration;

use rlhf_comm::gloo::{Gloo, Rendezvous, meeting_point};
use rlhf_comm::nccl::Nccl;
use rlhf_comm::{Combine, Group, Result, World};
use rlhf_test_support::child;
use rlhf_test_support::time_limit::growing;
use tch::{Device, Tensor};

use crate::gpus::with_gpus;

/// Set in the process that is rank 0.
const MEET: &str = "RLHF_COMM_TEST_MEET";

const TIMEOUT: Duration = Duration::from_secs(120);

fn world(rank: usize, meet: &str) -> Result<Gloo> {
    rendezvous(rank, meet, TIMEOUT)
}

fn rendezvous(rank: usize, meet: &str, timeout: Duration) -> Result<Gloo> {
    let ranks = 2;
    Gloo::rendezvous(&Rendezvous { rank, ranks, meet, timeout })
}

#[test]
fn gloo_receive_fails_when_the_peer_is_killed() -> Result<()> {
    if let Ok(meet) = env::var(MEET) {
        let one = Tensor::from(1f32);
        let group = world(0, &meet)?.group(&[0, 1])?;
        group.all_reduce(&one, Combine::Sum)?;
        // Nothing comes: rank 1 kills this process.
        return group.receive(&one, 1);
    }

    let meet = meeting_point();
    let mut peer = spawn_rank_0(&meet);
    let outcome = kill_gloo_peer(&mut peer, &meet);
    let _ = peer.kill();
    peer.wait().expect("it was killed");
    outcome
}

/// Starts this test as rank 0. Rank 1 fails unless it comes to the rendezvous.
fn spawn_rank_0(meet: &str) -> Child {
    child::command().env(MEET, meet).stdout(Stdio::null()).spawn().expect("a test can be started")
}

/// Rank 1, which kills rank 0.
fn kill_gloo_peer(peer: &mut Child, meet: &str) -> Result<()> {
    let one = Tensor::from(1f32);
    let world = world(1, meet)?;
    let group = world.group(&[0, 1])?;
    group.all_reduce(&one, Combine::Sum)?;
    assert_eq!(one.double_value(&[]), 2.0);

    peer.kill().expect("it runs until it is killed");
    let error = group.receive(&one, 0).expect_err("nobody is there to send");
    assert!(!error.timed_out, "{error}");

    // The store went with rank 0.
    assert!(world.control().add("count", 1).is_err());
    Ok(())
}

/// GPUs do not notice the death: they wait until the timeout.
#[test]
fn nccl_all_reduce_times_out_when_the_peer_is_killed() -> Result<()> {
    with_gpus(|| {
        if let Ok(meet) = env::var(MEET) {
            let (_world, group, one) = gpu_rank(0, &meet, TIMEOUT)?;
            group.all_reduce(&one, Combine::Sum)?;
            return group.receive(&one, 1);
        }

        growing(Duration::from_secs(4), |limit| {
            let meet = meeting_point();
            let mut peer = spawn_rank_0(&meet);
            let outcome = kill_nccl_peer(&mut peer, &meet, limit);
            let _ = peer.kill();
            peer.wait().expect("it was killed");
            outcome
        })
    })
}

fn gpu_rank(rank: usize, meet: &str, timeout: Duration) -> Result<(Nccl, Arc<dyn Group>, Tensor)> {
    let world = Nccl::new(rendezvous(rank, meet, timeout)?, rank)?;
    let group = world.group(&[0, 1])?;
    let one = Tensor::from(1f32).to_device(Device::Cuda(rank));
    Ok((world, group, one))
}

/// Rank 1, which kills rank 0.
fn kill_nccl_peer(peer: &mut Child, meet: &str, limit: Duration) -> Result<()> {
    let (_world, group, one) = gpu_rank(1, meet, limit)?;
    group.all_reduce(&one, Combine::Sum)?;
    group.synchronize()?;
    assert_eq!(one.double_value(&[]), 2.0);

    peer.kill().expect("it runs until it is killed");
    let called = group.all_reduce(&one, Combine::Sum);
    let error = called.and_then(|()| group.synchronize());
    let error = error.expect_err("nobody is there");
    assert!(error.timed_out && error.missing == Some(0), "{error}");

    // Every collective of this rank says so from then on.
    let one = Tensor::from(1f32);
    assert_eq!(group.all_reduce(&one, Combine::Sum), Err(error));
    Ok(())
}
