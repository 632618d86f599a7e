//! Tests specific to gloo; `tests/it/groups.rs` has those for every backend. Ranks are threads of this process.

use std::net::TcpListener;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use rlhf_test_support::time_limit::growing;
use tch::{Device, Kind, Tensor};

use super::*;
use crate::Combine;

const TIMEOUT: Duration = Duration::from_secs(60);
const SHORT: Duration = Duration::from_millis(400);

/// Runs `each` as every rank of a run, and returns their results.
fn run<T: Send>(ranks: usize, timeout: Duration, each: impl Fn(&Gloo) -> Result<T> + Sync) -> Result<Vec<T>> {
    let meet = &meeting_point();
    let each = &each;
    thread::scope(|scope| {
        let start = |rank| {
            scope.spawn(move || {
                let config = Rendezvous { rank, ranks, meet, timeout };
                each(&Gloo::rendezvous(&config)?)
            })
        };
        let threads: Vec<_> = (0..ranks).map(start).collect();
        let results = threads.into_iter().map(|t| t.join().expect("no panic"));
        results.collect()
    })
}

fn everyone(world: &Gloo) -> Vec<usize> {
    (0..world.size()).collect()
}

/// Small integers that differ between ranks and indices: their sums are exact in every dtype.
fn numbers(rank: usize, size: usize, kind: Kind) -> Tensor {
    let all: Vec<i64> = (0..size).map(|i| ((i * 7 + rank * 3) % 11) as i64 - 5).collect();
    Tensor::from_slice(&all).to_kind(kind)
}

#[test]
fn a_shared_text_changes_for_those_who_know_it() -> Result<()> {
    const EACH: usize = 50;
    let ends = run(3, TIMEOUT, |world| {
        let mut known = String::new();
        for _ in 0..EACH {
            loop {
                let next = format!("{known}{}", world.rank());
                let found = world.control().exchange("shared", &known, &next)?;
                let is_ours = found == next;
                known = found;
                if is_ours {
                    break;
                }
            }
        }
        world.group(&everyone(world))?.all_reduce(&numbers(0, 1, Kind::Int64), Combine::Sum)?;
        world.control().exchange("shared", "what it never was", "")
    })?;
    for rank in ["0", "1", "2"] {
        assert_eq!(ends[0].matches(rank).count(), EACH, "{}", ends[0]);
    }
    assert!(ends.iter().all(|end| *end == ends[0]));
    Ok(())
}

#[test]
fn a_sum_of_halves_is_rounded_once() -> Result<()> {
    run(3, TIMEOUT, |world| {
        // 256 + 1 is 256 in bf16, where 258 is the next number.
        let whole = match world.rank() {
            0 => Tensor::full([3], 256.0, (Kind::BFloat16, Device::Cpu)),
            _ => Tensor::ones([3], (Kind::BFloat16, Device::Cpu)),
        };
        let part = Tensor::zeros([1], (Kind::BFloat16, Device::Cpu));
        let group = world.group(&everyone(world))?;
        group.reduce_scatter(&whole, &part)?;
        assert_eq!(part.double_value(&[0]), 258.0);
        Ok(())
    })?;
    Ok(())
}

#[test]
fn three_hundred_megabytes_are_reduced_at_once() -> Result<()> {
    run(2, TIMEOUT, |world| {
        let group = world.group(&[0, 1])?;
        let value = 1.0 + world.rank() as f64;
        let tensor = Tensor::full([75_000_000], value, (Kind::Float, Device::Cpu));
        group.all_reduce(&tensor, Combine::Sum)?;
        assert_eq!(tensor.min().double_value(&[]), 3.0);
        assert_eq!(tensor.max().double_value(&[]), 3.0);
        Ok(())
    })?;
    Ok(())
}

#[test]
fn a_rank_that_never_comes_is_named() -> Result<()> {
    growing(SHORT, |timeout| {
        let meet = &meeting_point();
        let config = |rank| Rendezvous { rank, ranks: 3, meet, timeout };
        let error = Gloo::rendezvous(&config(0)).expect_err("nobody else came");
        assert!(error.timed_out);
        // Rank 0 has the same limit for connecting to its own store.
        if !error.message.starts_with("only") {
            return Err(error);
        }
        assert_eq!(error.message, "only 1 of 3 ranks connected in time; missing: 1, 2");
        let error = Gloo::rendezvous(&config(1)).expect_err("rank 0 is gone");
        assert!(error.timed_out);
        assert!(error.message.contains(meet), "{error}");
        Ok(())
    })
}

#[test]
fn a_port_in_use_is_said() {
    let taken = TcpListener::bind("0.0.0.0:0").expect("there are free ports");
    let port = taken.local_addr().expect("it is bound").port();
    let config = Rendezvous { rank: 0, ranks: 2, meet: &format!("127.0.0.1:{port}"), timeout: SHORT };
    let error = Gloo::rendezvous(&config).expect_err("the port is taken");
    let said = format!("port {port} is in use");
    assert!(error.message.contains(&said) && !error.timed_out, "{error}");
}

#[test]
fn another_program_at_the_meeting_point_is_not_waited_for() {
    let other = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let meet = other.local_addr().expect("it has an address").to_string();
    let met = Gloo::rendezvous(&Rendezvous { rank: 1, ranks: 2, meet: &meet, timeout: Duration::from_secs(1) });
    let error = met.expect_err("it says nothing");
    assert!(error.timed_out && error.message.contains(&meet), "{error}");
}

#[test]
fn a_member_that_does_not_come_to_a_collective_is_named() -> Result<()> {
    growing(Duration::from_secs(3), |limit| {
        run(2, limit, |world| {
            let group = world.group(&[0, 1])?;
            if world.rank() == 0 {
                let error = group.all_reduce(&Tensor::from(1f32), Combine::Sum);
                let error = error.expect_err("rank 1 does not come");
                assert!(error.timed_out && error.message.starts_with("waiting for rank 1: "));
                return world.store.set("seen", "");
            }
            world.store.wait("seen", TIMEOUT)
        })
    })?;
    Ok(())
}

#[test]
fn an_abort_ends_collectives_on_all_members_and_leaves_messages() -> Result<()> {
    run(3, TIMEOUT, |world| {
        let (group, messages) = (world.group(&[0, 1, 2])?, world.dedicated_group("messages", &[0, 1, 2])?);
        let (control, number) = (world.control(), Tensor::from(world.rank() as i64));
        control.add("connected", 1)?;
        std::thread::scope(|scope| {
            if world.rank() == 0 {
                scope.spawn(|| {
                    while !control.is_waiting() || control.add("connected", 0) != Ok(3) {
                        std::thread::yield_now();
                    }
                    control.abort(Traffic::Collectives);
                });
            }
            // Nobody sends: rank 0 waits for rank 1, and the others for rank 0.
            let error = group.receive(&number, usize::from(world.rank() == 0));
            assert!(error.is_err());
        });
        let sent = messages.send(&number.copy(), (world.rank() + 1) % 3)?;
        messages.receive(&number, (world.rank() + 2) % 3)?;
        assert_eq!(number.int64_value(&[]) as usize, (world.rank() + 2) % 3);
        sent.wait()
    })?;
    Ok(())
}

#[test]
fn a_member_that_does_not_come_to_its_group_is_late() -> Result<()> {
    growing(Duration::from_secs(2), |limit| {
        run(2, limit, |world| {
            if world.rank() == 0 {
                let error = world.group(&[0, 1]).expect_err("rank 1 does not come");
                assert!(error.timed_out, "{error}");
                return world.store.set("seen", "");
            }
            world.store.wait("seen", TIMEOUT)
        })
    })?;
    Ok(())
}

#[test]
fn a_member_that_goes_away_breaks_the_operation() -> Result<()> {
    run(2, TIMEOUT, |world| {
        let group = world.group(&[0, 1])?;
        if world.rank() == 0 {
            let error = group.receive(&Tensor::from(1f32), 1);
            let error = error.expect_err("rank 1 is gone");
            assert!(!error.timed_out, "{error}");
        }
        Ok(())
    })?;
    Ok(())
}

#[cfg(target_os = "linux")]
#[test]
fn the_store_listens_at_the_meeting_point_alone() -> Result<()> {
    let meet = &meeting_point();
    let _met = Gloo::rendezvous(&Rendezvous { rank: 0, ranks: 1, meet, timeout: Duration::from_secs(60) })?;
    assert!(TcpListener::bind(meet).is_err());
    // A store on every network would have this address too.
    assert!(TcpListener::bind(meet.replace("127.0.0.1", "127.0.0.2")).is_ok());
    Ok(())
}

/// With `TORCH_FR_BUFFER_SIZE=2000`, libtorch's default, this can crash: see `disable_flight_recorder` in the bridge.
#[test]
fn threads_begin_to_use_their_groups_at_the_same_moment() -> Result<()> {
    let arrived = AtomicUsize::new(0);
    run(2, TIMEOUT, |world| {
        for round in 1..=200 {
            let Membership::Member(group) = world.connect(Traffic::Collectives, &round.to_string(), &[0, 1])? else {
                panic!("both ranks are members");
            };
            let tensor = Tensor::from((round + world.rank()) as i64);
            // A barrier would wake one thread long after the other.
            arrived.fetch_add(1, Ordering::SeqCst);
            let end = Instant::now() + TIMEOUT;
            while arrived.load(Ordering::SeqCst) < 2 * round && Instant::now() < end {
                std::hint::spin_loop();
            }
            group.broadcast(&tensor, 0)?;
            assert_eq!(tensor.int64_value(&[]), round as i64);
        }
        Ok(())
    })?;
    Ok(())
}

/// The thread that sends a GPU's messages waits for clear-to-send while its rank may be in a broadcast.
#[test]
fn a_waiting_broadcast_lets_other_threads_use_the_group() -> Result<()> {
    run(2, TIMEOUT, |world| {
        let Membership::Member(group) = world.connect(Traffic::Collectives, "both", &[0, 1])? else {
            panic!("both ranks are members");
        };
        for round in 1..=50i64 {
            let tensor = Tensor::from(0i64);
            if world.rank() == 0 {
                group.receive(&tensor, 1)?;
                group.broadcast(&tensor, 0)?;
            } else {
                thread::scope(|scope| {
                    scope.spawn(|| group.send(&Tensor::from(round), 0).map(drop));
                    group.broadcast(&tensor, 0)
                })?;
            }
            assert_eq!(tensor.int64_value(&[]), round);
        }
        Ok(())
    })?;
    Ok(())
}

#[test]
fn members_find_out_whether_they_issued_the_same_collectives() -> Result<()> {
    let verdicts = run(3, TIMEOUT, |world| {
        let group = world.group(&everyone(world))?;
        group.all_reduce(&numbers(0, 4, Kind::Float), Combine::Sum)?;
        let first = group.agrees_on_collectives()?;
        // Messages of the same size pair up, so both complete.
        let (part, whole) = (numbers(0, 2, Kind::Float), numbers(0, 6, Kind::Float));
        match world.rank() {
            1 => group.reduce_scatter(&whole, &part)?,
            _ => group.all_gather(&part, &whole)?,
        }
        Ok([first, group.agrees_on_collectives()?])
    })?;
    assert_eq!(verdicts, [[true, false]; 3]);
    Ok(())
}

#[test]
fn the_watchdog_names_collectives_that_would_wait_for_each_other() -> Result<()> {
    let reports = run(2, TIMEOUT, |world| {
        let group = world.group(&everyone(world))?;
        let (report, reported) = std::sync::mpsc::channel();
        world.watch(move |detail| drop(report.send(detail)));
        let gather = |size: usize| {
            let (part, whole) = (numbers(0, size, Kind::Float), numbers(0, 2 * size, Kind::Float));
            group.begin_all_gather(&part, &whole)
        };
        gather(3)?.wait()?;
        let own = gather(5 + world.rank())?;
        let detail = reported.recv_timeout(TIMEOUT);
        // Both watchdogs have reported before either rank continues. Then each issues what the other waits for.
        world.gather("reported", "")?;
        gather(6 - world.rank())?.wait()?;
        own.wait()?;
        Ok(detail)
    })?;
    let expected = "rank 1 is at AllGather of 48 bytes, where rank 0 had AllGather of 40 bytes";
    assert_eq!(reports[0].as_deref(), Ok(expected));
    Ok(())
}

#[test]
fn the_watchdog_names_ranks_that_wait_in_different_groups() -> Result<()> {
    let reports = run(2, TIMEOUT, |world| {
        let groups = [world.dedicated_group("first", &[0, 1])?, world.dedicated_group("second", &[0, 1])?];
        let (report, reported) = std::sync::mpsc::channel();
        world.watch(move |detail| drop(report.send(detail)));
        let gather = |group: usize| {
            groups[group].begin_all_gather(&numbers(0, 1 + group, Kind::Float), &numbers(0, 2 + 2 * group, Kind::Float))
        };
        let own = gather(world.rank())?;
        let detail = reported.recv_timeout(TIMEOUT);
        // Both watchdogs have reported before either rank continues.
        world.gather("reported", "")?;
        gather(1 - world.rank())?.wait()?;
        own.wait()?;
        Ok(detail)
    })?;
    let expected = "rank 1 is at AllGather of 16 bytes, where rank 0 had AllGather of 8 bytes in another group";
    assert_eq!(reports[0].as_deref(), Ok(expected));
    Ok(())
}
