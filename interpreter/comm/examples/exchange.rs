//! Benchmark of gloo collectives between two local ranks: MB/s, relative to the tensor's size.
//!
//!     cargo run --profile quick -p rlhf-comm --example exchange

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use rlhf_comm::gloo::{Gloo, Rendezvous, meeting_point};
use rlhf_comm::{Combine, Group, Result, World};
use tch::{Device, Kind, Tensor};

fn main() -> Result<()> {
    let meet = meeting_point();
    // One thread per rank, as when ranks share a machine.
    tch::set_num_threads(1);
    let there = meet.clone();
    let other = thread::spawn(move || measure(1, &there));
    measure(0, &meet)?;
    other.join().expect("the other rank does not panic")
}

fn measure(rank: usize, meet: &str) -> Result<()> {
    let timeout = Duration::from_secs(60);
    let world = Gloo::rendezvous(&Rendezvous { rank, ranks: 2, meet, timeout })?;
    let group = world.group(&[0, 1])?;
    let say = |line: String| {
        if rank == 0 {
            println!("{line}");
        }
    };
    say("operation       kind      elements     MB/s        µs".into());
    for (kind, elements) in
        [(Kind::Float, 1 << 10), (Kind::Float, 1 << 20), (Kind::Float, 1 << 25), (Kind::BFloat16, 1 << 25)]
    {
        let tensor = Tensor::ones([elements], (kind, Device::Cpu));
        let part = Tensor::ones([elements / 2], (kind, Device::Cpu));
        let bytes = (tensor.numel() * kind.elt_size_in_bytes()) as f64;
        let operations: [(&str, &dyn Fn() -> Result<()>); 5] = [
            ("broadcast", &|| group.broadcast(&tensor, 0)),
            ("all_reduce", &|| group.all_reduce(&tensor, Combine::Max)),
            ("all_gather", &|| group.all_gather(&part, &tensor)),
            ("reduce_scatter", &|| group.reduce_scatter(&tensor, &part)),
            ("send", &|| pass(&group, &tensor)),
        ];
        for (name, operation) in operations {
            // The best of many runs, since other processes may use the machine.
            let mut best = f64::INFINITY;
            for _ in 0..((1 << 28) / elements).clamp(8, 500) {
                group.all_reduce(&Tensor::from(1f32), Combine::Max)?;
                let start = Instant::now();
                operation()?;
                best = best.min(start.elapsed().as_secs_f64());
            }
            let speed = bytes / best / 1e6;
            say(format!("{name:<15} {kind:<9?} {elements:>8} {speed:>8.0} {:>9.0}", best * 1e6));
        }
    }
    Ok(())
}

/// Sends from rank 0 to rank 1.
fn pass(group: &Arc<dyn Group>, tensor: &Tensor) -> Result<()> {
    match group.group_rank() {
        0 => group.send(tensor, 1)?.wait(),
        _ => group.receive(tensor, 0),
    }
}
