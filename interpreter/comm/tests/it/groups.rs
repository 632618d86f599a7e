//! Process group tests for every backend, with ranks as threads of one process.
//!
//! Each test runs with gloo and starts itself as a process with the stand-in GPUs of `tests/gpu`, where it runs with NCCL.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use rlhf_comm::gloo::{Gloo, Rendezvous, meeting_point};
use rlhf_comm::nccl::Nccl;
use rlhf_comm::recorded::Recorded;
use rlhf_comm::{Combine, Group, MemberRows, Result, Sending, World};
use rlhf_test_support::child;
use rlhf_test_support::time_limit::growing;
use tch::{Device, Kind, Tensor};

use crate::gpus;
use crate::gpus::with_gpus;

pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The communication backend.
#[derive(Clone, Copy, Debug)]
pub enum Backend {
    /// Ranks on CPUs.
    Gloo,
    /// One GPU per rank.
    Nccl,
}

impl Backend {
    /// Runs `body` as every rank of a run with the device for its tensors, and returns their results.
    pub fn run<T: Send>(
        self,
        ranks: usize,
        timeout: Duration,
        body: impl Fn(Arc<dyn World>, Device) -> Result<T> + Sync,
    ) -> Result<Vec<T>> {
        let meet = &meeting_point();
        let body = &body;
        thread::scope(|scope| {
            let start = |rank| {
                scope.spawn(move || {
                    let config = Rendezvous { rank, ranks, meet, timeout };
                    let gloo = Gloo::rendezvous(&config)?;
                    match self {
                        Backend::Gloo => body(Arc::new(gloo), Device::Cpu),
                        Backend::Nccl => body(Arc::new(Nccl::new(gloo, rank)?), Device::Cuda(rank)),
                    }
                })
            };

            let threads: Vec<_> = (0..ranks).map(start).collect();
            let results = threads.into_iter().map(|t| t.join().expect("no panic"));
            results.collect()
        })
    }
}

/// Runs a test with each backend.
fn with_each_backend(body: impl Fn(Backend) -> Result<()>) -> Result<()> {
    if !child::is_child() {
        body(Backend::Gloo)?;
    }
    with_gpus(|| body(Backend::Nccl))
}

fn everyone(world: &dyn World) -> Vec<usize> {
    (0..world.size()).collect()
}

/// Small integers that differ between ranks and indices: their sums are exact in every dtype.
pub fn numbers(rank: usize, size: usize, kind: Kind) -> Tensor {
    let all: Vec<i64> = (0..size).map(|i| ((i * 7 + rank * 3) % 11) as i64 - 5).collect();
    Tensor::from_slice(&all).to_kind(kind)
}

pub fn on_cpu(tensor: &Tensor) -> Tensor {
    tensor.to_device(Device::Cpu)
}

const KINDS: [Kind; 5] = [Kind::Float, Kind::Double, Kind::BFloat16, Kind::Half, Kind::Int64];

const SIZES: [usize; 5] = [0, 1, 2, 7, 5000];

#[test]
fn all_reduce_matches_local_sum_and_max() -> Result<()> {
    with_each_backend(|backend| {
        for ranks in [2, 3, 8] {
            backend.run(ranks, TIMEOUT, |world, device| {
                let group = world.group(&everyone(&*world))?;
                for (kind, size) in KINDS.iter().flat_map(|k| SIZES.map(|size| (*k, size))) {
                    let all: Vec<Tensor> = (0..ranks).map(|rank| numbers(rank, size, kind)).collect();
                    let all = Tensor::stack(&all, 0);

                    let ours = numbers(world.rank(), size, kind).to_device(device);
                    group.all_reduce(&ours, Combine::Sum)?;
                    let expected = all.sum_dim_intlist(0, false, kind);
                    assert_eq!(on_cpu(&ours), expected, "{kind:?} {size}");

                    let ours = numbers(world.rank(), size, kind).to_device(device);
                    group.all_reduce(&ours, Combine::Max)?;
                    assert_eq!(on_cpu(&ours), all.amax([0], false), "{kind:?} {size}");
                }
                Ok(())
            })?;
        }
        Ok(())
    })
}

#[test]
fn all_gather_reduce_scatter_and_broadcast_match_local_results() -> Result<()> {
    with_each_backend(|backend| {
        for ranks in [2, 3, 5] {
            backend.run(ranks, TIMEOUT, |world, device| {
                let rank = world.rank();
                let group = world.group(&everyone(&*world))?;
                for (kind, size) in KINDS.iter().flat_map(|k| SIZES.map(|size| (*k, size))) {
                    let parts: Vec<Tensor> = (0..ranks).map(|rank| numbers(rank, size, kind)).collect();
                    let whole = Tensor::zeros([ranks as i64, size as i64], (kind, device));
                    group.all_gather(&parts[rank].to_device(device), &whole)?;
                    assert_eq!(on_cpu(&whole), Tensor::stack(&parts, 0), "{kind:?} {size}");

                    let wholes: Vec<Tensor> = (0..ranks).map(|rank| numbers(rank, size * ranks, kind)).collect();
                    let part = Tensor::zeros([size as i64], (kind, device));
                    group.reduce_scatter(&wholes[rank].to_device(device), &part)?;
                    let sum = Tensor::stack(&wholes, 0).sum_dim_intlist(0, false, kind);
                    let expected = sum.narrow(0, (rank * size) as i64, size as i64);
                    assert_eq!(on_cpu(&part), expected, "{kind:?} {size}");

                    let tensor = parts[rank].to_device(device).copy();
                    group.broadcast(&tensor, ranks - 1)?;
                    assert_eq!(on_cpu(&tensor), parts[ranks - 1], "{kind:?} {size}");
                }
                Ok(())
            })?;
        }
        Ok(())
    })
}

#[test]
fn begin_all_to_all_moves_only_the_given_rows() -> Result<()> {
    with_each_backend(|backend| {
        backend.run(2, TIMEOUT, |world, device| {
            let group = world.group(&everyone(&*world))?;
            let source = Tensor::from_slice(&[1f32, 2.0, 3.0, 4.0]).to_device(device) + 10 * world.rank() as i64;
            let target = source.zeros_like();
            let send = MemberRows { tensor: &source, ranges: &[1..2, 3..4] };

            group.begin_all_to_all(send, MemberRows { tensor: &target, ranges: &[0..1, 2..3] })?.wait()?;
            let expected = [[2f32, 0.0, 12.0, 0.0], [4.0, 0.0, 14.0, 0.0]];
            assert_eq!(on_cpu(&target), Tensor::from_slice(&expected[world.rank()]));

            group.begin_all_reduce(&target, Combine::Sum)?.wait()?;
            assert_eq!(on_cpu(&target), Tensor::from_slice(&[6f32, 0.0, 26.0, 0.0]));

            for ranges in [[0..1, 0..1], [0..1, 4..5], [0..2, 2..4]] {
                assert!(group.begin_all_to_all(send, MemberRows { tensor: &target, ranges: &ranges }).is_err());
            }
            Ok(())
        })?;
        Ok(())
    })
}

#[test]
fn all_to_all_delivers_uneven_splits() -> Result<()> {
    with_each_backend(|backend| {
        backend.run(4, TIMEOUT, |world, device| {
            let own = world.rank();
            let group = world.group(&everyone(&*world))?;
            // Rank 3 neither sends nor receives, and the others send nothing to one of them.
            let rows = |from: usize, to: usize| match from.max(to) {
                3 => 0,
                _ => (from + 2 * to + 1) % 3,
            };

            for (kind, width) in [(Kind::BFloat16, 3), (Kind::Uint8, 1), (Kind::Float, 70_000)] {
                let part = |from, to| {
                    let all = numbers(from * 4 + to, rows(from, to) * width, Kind::Int64);
                    all.abs().to_kind(kind).view([-1, width as i64])
                };
                let sent = [0, 1, 2, 3].map(|to| part(own, to));
                let expected_parts = [0, 1, 2, 3].map(|from| part(from, own));
                let lengths = |parts: &[Tensor; 4]| parts.each_ref().map(|part| part.size()[0]);

                let [send, expected] = [&sent, &expected_parts].map(|parts| Tensor::cat(parts, 0));
                let send = send.to_device(device);
                let receive = expected.to_device(device);
                let receive = receive.zeros_like();
                group.all_to_all(&send, &lengths(&sent), &receive, &lengths(&expected_parts))?;
                assert_eq!(on_cpu(&receive), expected, "{kind:?}");
            }

            assert!(group.agrees_on_collectives()?);
            let none = Tensor::zeros([0, 1 + own as i64], (Kind::Float, device));
            group.all_to_all(&none, &[0; 4], &none, &[0; 4])?;
            assert!(!group.agrees_on_collectives()?, "the rows' widths differ");
            Ok(())
        })?;
        Ok(())
    })
}

#[test]
fn reductions_are_correct_across_chunks() -> Result<()> {
    let part = (2 << 20) + 5;
    with_each_backend(|backend| {
        backend.run(3, TIMEOUT, |world, device| {
            let rank = world.rank();
            let group = world.group(&[0, 1, 2])?;
            let all = [0, 1, 2].map(|rank| numbers(rank, 3 * part, Kind::Float));
            let sum = &all[0] + &all[1] + &all[2];

            let own = all[rank].to_device(device).copy();
            let ours = own.narrow(0, 0, part as i64).zeros_like();
            group.reduce_scatter(&own, &ours)?;
            let expected = sum.narrow(0, (rank * part) as i64, part as i64);
            assert_eq!(on_cpu(&ours), expected);

            let odd = 3 * part as i64 - 1;
            let ours = own.narrow(0, 0, odd);
            group.all_reduce(&ours, Combine::Sum)?;
            assert_eq!(on_cpu(&ours), sum.narrow(0, 0, odd));
            Ok(())
        })?;
        Ok(())
    })
}

#[test]
fn overlapping_groups_reduce_independently() -> Result<()> {
    with_each_backend(|backend| {
        let sums = backend.run(4, TIMEOUT, |world, device| {
            let own = 10f64.powi(world.rank() as i32);
            let mut sums = vec![];
            for members in [&[0, 1][..], &[1, 2, 3], &[0, 3], &[0, 1, 2, 3], &[2]] {
                let group = world.group(members)?;
                assert_eq!(group.members(), members);
                let tensor = Tensor::from(own).to_device(device);
                if members.contains(&world.rank()) {
                    group.all_reduce(&tensor, Combine::Sum)?;
                    sums.push(tensor.double_value(&[]) as i64);
                } else {
                    let error = group.all_reduce(&tensor, Combine::Sum);
                    let error = error.expect_err("it is not a member");
                    assert!(error.message.contains("is not in the group"), "{error}");
                }
            }
            Ok(sums)
        })?;

        let expected = [vec![11, 1001, 1111], vec![11, 1110, 1111], vec![1110, 1111, 100], vec![1110, 1001, 1111]];
        assert_eq!(sums, expected);
        Ok(())
    })
}

#[test]
fn group_is_cached_by_its_members() -> Result<()> {
    with_each_backend(|backend| {
        backend.run(2, TIMEOUT, |world, device| {
            let first = world.group(&[0, 1])?;
            let second = world.group(&[0, 1])?;
            assert!(Arc::ptr_eq(&first, &second));

            // A rank that left now would close the connection that the other may still be making.
            let message = numbers(0, 1, Kind::Float).to_device(device);
            for sender in [0, 1] {
                if world.rank() == sender {
                    first.send(&message, 1 - sender)?.wait()?
                } else {
                    first.receive(&message, sender)?
                }
            }
            Ok(())
        })?;
        Ok(())
    })
}

#[test]
fn messages_arrive_in_order() -> Result<()> {
    with_each_backend(|backend| {
        backend.run(3, TIMEOUT, |world, device| {
            let group = world.group(&[0, 1, 2])?;
            let message = |i: usize| numbers(i, 1 + i * 100, Kind::Float).to_device(device);
            match world.rank() {
                // Nobody waits for these sends; the tensors are dropped before they are received.
                0 => (0..20).try_for_each(|i| group.send(&message(i), 2).map(drop))?,
                1 => {
                    let sent: Result<Vec<Sending>> = (0..20).map(|i| group.send(&message(i), 2)).collect();
                    sent?.into_iter().try_for_each(Sending::wait)?;
                }
                _ => {
                    for (from, i) in (0..40).map(|n| (n % 2, n / 2)) {
                        let tensor = message(i).zeros_like();
                        group.receive(&tensor, from)?;
                        assert_eq!(on_cpu(&tensor), on_cpu(&message(i)), "{from} {i}");
                    }
                }
            }
            Ok(())
        })?;
        Ok(())
    })
}

#[test]
fn exchange_orders_the_messages_of_all_pairs() -> Result<()> {
    with_each_backend(|backend| {
        backend.run(4, TIMEOUT, |world, device| {
            let group = world.group(&[0, 1, 2, 3])?;
            let own = world.rank();
            let message = |from: usize, to: usize, turn: usize| numbers(from * 4 + to, 90 + turn, Kind::Float);
            // The first round connects them. Each rank lists its peers in another order, with two messages for each.
            for round in 0..3 {
                let peers = || (1..4).flat_map(|apart| [round, round + 1].map(|turn| ((own + apart) % 4, turn)));
                let sent = Vec::from_iter(peers().map(|(to, turn)| message(own, to, turn).to_device(device)));
                let received = Vec::from_iter(sent.iter().map(Tensor::zeros_like));
                let [sends, receives] =
                    [&sent, &received].map(|tensors| Vec::from_iter(tensors.iter().zip(peers().map(|(peer, _)| peer))));
                group.exchange(&sends, &receives)?;

                for (tensor, (from, turn)) in received.iter().zip(peers()) {
                    assert_eq!(on_cpu(tensor), message(from, own, turn), "{from} to {own}");
                }
            }
            Ok(())
        })?;
        Ok(())
    })
}

#[test]
fn large_sends_in_both_directions_do_not_deadlock() -> Result<()> {
    with_each_backend(|backend| {
        backend.run(2, TIMEOUT, |world, device| {
            let group = world.group(&[0, 1])?;
            let other = 1 - world.rank();
            let ours = Tensor::full([10_000_000], world.rank() as f64, (Kind::Float, device));
            let theirs = ours.zeros_like();

            group.exchange(&[(&ours, other)], &[(&theirs, other)])?.wait()?;
            assert_eq!(theirs.mean(Kind::Double).double_value(&[]), other as f64);
            Ok(())
        })?;
        Ok(())
    })
}

#[test]
fn unreceived_send_on_the_host_does_not_block_collectives() -> Result<()> {
    with_each_backend(|backend| {
        backend.run(2, TIMEOUT, |world, device| {
            let group = world.group(&[0, 1])?;
            let tensor = Tensor::from_slice(&[world.rank() as f32, 1.0]).to_device(device);

            // Rank 0 sends before two all-reduces, and rank 1 receives after them.
            if world.rank() == 0 {
                group.send(&on_cpu(&tensor).copy(), 1)?;
            }

            for _ in 0..2 {
                group.all_reduce(&tensor, Combine::Sum)?;
            }

            if world.rank() == 1 {
                assert_eq!(on_cpu(&tensor), Tensor::from_slice(&[2f32, 4.0]));
                let received = on_cpu(&tensor);
                group.receive(&received, 0)?;
                assert_eq!(received, Tensor::from_slice(&[0f32, 1.0]));
            }
            Ok(())
        })?;
        Ok(())
    })
}

#[test]
fn launch_order_check_names_a_cycle_of_three_gpus() -> Result<()> {
    if !child::is_child() {
        let scene = rlhf_test_support::Scene::new();
        let printed = gpus::output(("RLHF_GPU_LAUNCHES", &scene.path("launches").to_string_lossy()));
        let conflict = printed.lines().find(|line| line.contains("launch orders conflict")).unwrap_or_default();
        assert_eq!(conflict.matches("first launches message#2").count(), 3, "{printed}");
        return Ok(());
    }

    with_gpus(|| {
        Backend::Nccl.run(3, TIMEOUT, |world, device| {
            let group = world.group(&[0, 1, 2])?;
            let [next, previous] = [1, 2].map(|apart| (world.rank() + apart) % 3);
            let [sent, received] = [0, 1].map(|_| Tensor::ones([1], (Kind::Float, device)));
            group.exchange(&[(&sent, next)], &[(&received, previous)])?;

            // No two ranks disagree, since they share only one message.
            group.send(&sent, next)?;
            group.receive(&received, previous)
        })?;
        Ok(())
    })
}

#[test]
fn invalid_arguments_fail_without_hanging() -> Result<()> {
    with_each_backend(|backend| {
        backend.run(2, TIMEOUT, |world, device| {
            let group = world.group(&[0, 1])?;
            let tensor = Tensor::zeros([4, 4], (Kind::Float, device));
            assert!(group.all_reduce(&tensor.tr(), Combine::Sum).is_err());
            assert!(group.all_gather(&tensor, &tensor).is_err());
            assert!(group.broadcast(&tensor, 2).is_err());
            for rows in [&[4][..], &[2, 1], &[5, -1], &[1, 3]] {
                let other = tensor.zeros_like();
                assert!(group.all_to_all(&tensor, rows, &other, &[2, 2]).is_err());
            }
            assert!(group.send(&tensor, world.rank()).is_err());
            assert!(world.group(&[1, 0]).is_err());
            assert!(world.group(&[0, 2]).is_err());
            // The group still works. Neither leaves before the other is connected.
            group.all_reduce(&tensor, Combine::Sum)?;
            group.synchronize()
        })?;
        Ok(())
    })
}

#[test]
fn all_reduce_timeout_names_the_missing_rank() -> Result<()> {
    with_each_backend(|backend| {
        growing(Duration::from_secs(3), |limit| {
            backend.run(2, limit, |world, device| {
                let group = world.group(&[0, 1])?;
                let other = world.dedicated_group("end", &[0, 1])?;
                let tensor = Tensor::from(1f32).to_device(device);
                group.all_reduce(&tensor, Combine::Sum)?;
                group.synchronize()?;

                if world.rank() == 0 {
                    let error = group.all_reduce(&tensor, Combine::Sum);
                    let error = error.and_then(|()| group.synchronize()).expect_err("rank 1 does not come");
                    assert!(error.timed_out, "{error}");
                    assert_eq!(error.missing, Some(1), "{error}");
                    world.control().exchange("shared", "", "seen")?;
                }

                while world.control().exchange("shared", "", "")? != "seen" {
                    thread::sleep(Duration::from_millis(20));
                }
                drop(other);
                Ok(())
            })
        })?;
        Ok(())
    })
}

#[test]
fn nccl_receive_fails_on_a_size_mismatch() -> Result<()> {
    with_gpus(|| {
        growing(Duration::from_secs(2), |limit| {
            Backend::Nccl.run(2, limit, |world, device| {
                let group = world.group(&[0, 1])?;
                let message = |size| Tensor::zeros([size], (Kind::Float, device));
                let error = match world.rank() {
                    0 => group.send(&message(3), 1).and_then(Sending::wait),
                    _ => group.receive(&message(5), 0),
                };

                let error = error.expect_err("they differ");
                let expected = match world.rank() {
                    1 if error.timed_out => return Err(error),
                    1 => "rank 0 sends 12 bytes, but 20 are expected".into(),
                    _ => format!("waiting for rank 1: no answer in {} s", limit.as_secs()),
                };
                assert_eq!(error.message, expected);
                Ok(())
            })
        })?;
        Ok(())
    })
}

#[test]
fn nccl_all_reduce_replays_in_a_cuda_graph() -> Result<()> {
    with_gpus(|| {
        Backend::Nccl.run(2, TIMEOUT, |world, device| {
            let group = world.group(&[0, 1])?;
            let tensor = Tensor::zeros([3], (Kind::Float, device));
            let sum = || group.all_reduce(&tensor, Combine::Sum);
            let (first, _) = gpus::captured(world.rank(), sum);
            first.expect_err("the GPUs are not connected yet");

            sum()?;
            let (queued, graph) = gpus::captured(world.rank(), sum);
            queued?;

            for number in 1..4 {
                let _ = tensor.shallow_clone().fill_(number + world.rank() as i64);
                gpus::replay(world.rank(), &graph);
                group.synchronize()?;
                let expected = Tensor::full([3], 2 * number + 1, (Kind::Float, Device::Cpu));
                assert_eq!(on_cpu(&tensor), expected);
            }
            Ok(())
        })?;
        Ok(())
    })
}

#[test]
fn overlapped_collectives_need_each_of_their_stream_waits() -> Result<()> {
    with_gpus(|| {
        Backend::Nccl.run(2, TIMEOUT, |world, device| {
            let group = world.group(&everyone(&*world))?;
            let ones = |len| Tensor::ones([len], (Kind::Float, device));
            let mut part = ones(3);
            let whole = ones(6);
            part *= 2;
            group.begin_all_gather(&part, &whole)?.wait()?;
            assert_eq!(on_cpu(&whole.neg()), on_cpu(&ones(6)) * -2);

            // A collective that is never waited for, of tensors that only it holds.
            let abandoned = group.begin_reduce_scatter(&ones(6), &ones(3))?;
            drop(abandoned);
            Ok(())
        })?;
        Ok(())
    })?;

    let races = [
        ("1", "aten::mul_ writes", "ncclAllGather reads"),
        ("2", "ncclAllGather writes", "aten::neg reads"),
        ("4", "ncclReduceScatter writes", "freeing writes"),
    ];
    for (wait, first, second) in races.into_iter().filter(|_| !child::is_child()) {
        let text = gpus::output(("RLHF_GPU_SKIP_WAIT", wait));
        let is_named = |line: &str| line.contains(first) && line.contains(second);
        assert!(text.lines().any(is_named), "{text}");
        assert!(!text.contains("1 passed"), "{text}");
    }
    Ok(())
}

#[test]
fn nccl_matches_gloo_in_calls_and_results() -> Result<()> {
    with_gpus(|| {
        let results = [Backend::Gloo, Backend::Nccl].map(|backend| {
            backend.run(4, TIMEOUT, |world, device| {
                let world = Recorded::new(world);
                let tensor = program(&world, device)?;
                Ok((world.calls(), on_cpu(&tensor)))
            })
        });

        let [cpus, gpus] = results;
        let cpus = cpus?;
        let gpus = gpus?;
        assert!(cpus[0].0.len() > 8, "{cpus:?}");
        assert_eq!(cpus, gpus);
        Ok(())
    })
}

/// A sketch of a sharded model's step: all-reduces in pairs, all-gathered weights, pipelined activations.
fn program(world: &dyn World, device: Device) -> Result<Tensor> {
    let rank = world.rank();
    let pair = [rank / 2 * 2, rank / 2 * 2 + 1];
    let mut groups: Vec<Arc<dyn Group>> = vec![];
    for members in [vec![0, 1], vec![2, 3], everyone(world)] {
        groups.push(world.group(&members)?);
    }
    let pair_group = &groups[rank / 2];
    let all = &groups[2];
    assert_eq!(pair_group.members(), pair);

    let mut x = numbers(rank, 60, Kind::Float).to_device(device);
    for step in 0..3 {
        pair_group.all_reduce(&x, Combine::Sum)?;
        let next = x.zeros_like();
        let peer = (rank + 2) % 4;
        all.exchange(&[(&(&x + step), peer)], &[(&next, peer)])?;
        let whole = Tensor::zeros([240], (Kind::Float, device));
        all.all_gather(&(next * 0.5), &whole)?;
        x = Tensor::zeros([60], (Kind::Float, device));
        all.reduce_scatter(&whole, &x)?;
        all.broadcast(&whole.narrow(0, 0, 4), step as usize)?;
        all.all_reduce(&whole, Combine::Max)?;
        x += whole.narrow(0, 0, 60);
    }
    Ok(x)
}
