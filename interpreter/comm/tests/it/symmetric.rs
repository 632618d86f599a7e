//! The all-reduce in symmetric memory on the stand-in GPUs, with ranks as threads of one process.

use std::time::Duration;

use rlhf_comm::nccl::SYMMETRIC_BYTES;
use rlhf_comm::{Combine, Result, Traffic};
use tch::{Kind, Tensor};

use crate::gpus::{captured, replay, with_gpus};
use crate::groups::{Backend, TIMEOUT, numbers, on_cpu};

/// Rank 1 comes to its second rendezvous when rank 2 comes to its first.
#[test]
fn symmetric_all_reduce_sums_in_groups_that_overlap() -> Result<()> {
    with_gpus(|| {
        Backend::Nccl.run(4, TIMEOUT, |world, device| {
            let rank = world.rank();
            for members in [&[0, 1][..], &[1, 2, 3]].into_iter().filter(|members| members.contains(&rank)) {
                let group = world.group(members)?;
                assert!(group.symmetric_tensor(&[2], Kind::Float).is_none());
                group.open_symmetric_buffer(TIMEOUT)?;

                for (kind, size) in [(Kind::Float, 1), (Kind::BFloat16, 2), (Kind::BFloat16, 5000)] {
                    let mut tensor = group.symmetric_tensor(&[size as i64], kind).expect("it fits");
                    // NCCL has not connected, so its all-reduce could not be captured.
                    let (queued, graph) = captured(rank, || group.all_reduce(&tensor, Combine::Sum));
                    queued?;
                    tensor.copy_(&numbers(rank, size, kind).to_device(device));
                    replay(rank, &graph);
                    let sum: Tensor = members.iter().map(|member| numbers(*member, size, kind)).sum();
                    assert_eq!(on_cpu(&tensor), sum, "{kind:?} {size}");
                }

                let too_many = SYMMETRIC_BYTES as i64 / 4 + 1;
                for (kind, size) in [(Kind::Half, 2), (Kind::BFloat16, 3), (Kind::Float, too_many)] {
                    assert!(group.symmetric_tensor(&[size], kind).is_none(), "{kind:?} {size}");
                }
            }
            Ok(())
        })?;
        Ok(())
    })
}

#[test]
fn symmetric_all_reduce_without_its_peer_ends_after_an_abort() -> Result<()> {
    with_gpus(|| {
        Backend::Nccl.run(2, TIMEOUT, |world, _| {
            let group = world.group(&[0, 1])?;
            group.open_symmetric_buffer(TIMEOUT)?;
            let tensor = group.symmetric_tensor(&[4], Kind::Float).expect("it fits");

            if world.rank() == 0 {
                let (queued, graph) = captured(0, || (0..8).try_for_each(|_| group.all_reduce(&tensor, Combine::Sum)));
                queued?;
                world.control().abort(Traffic::Collectives);
                replay(0, &graph);
                assert!(group.synchronize().is_err(), "the sums are garbage");
            }

            // A sampler votes on the host before it keeps its tokens, so neither member keeps any.
            assert!(group.all_reduce(&Tensor::from_slice(&[0i64]), Combine::Max).is_err());
            Ok(())
        })?;
        Ok(())
    })
}

#[test]
fn symmetric_rendezvous_timeout_leaves_nccl_usable() -> Result<()> {
    with_gpus(|| {
        Backend::Nccl.run(2, TIMEOUT, |world, device| {
            let group = world.group(&[0, 1])?;
            if world.rank() == 1 {
                let error = group.open_symmetric_buffer(Duration::from_millis(200)).expect_err("rank 0 stays away");
                assert!(error.timed_out, "{error}");
            }

            let one = Tensor::from(1f32).to_device(device);
            group.all_reduce(&one, Combine::Sum)?;
            assert_eq!(one.double_value(&[]), 2.0);
            Ok(())
        })?;
        Ok(())
    })
}
