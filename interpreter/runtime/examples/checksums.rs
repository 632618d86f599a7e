//! Times a shard of a resume state beside the same file without checksums: `bench/run --checksums`.

use std::path::Path;
use std::time::Instant;

use rlhf_model::fault::Result;
use rlhf_model::io::state_shard::write_shard;
use rlhf_model::{LazyTensor, Rectangle, write_tensors};
use tch::{Device, Kind, Tensor};

/// A shard of 128 MiB.
const TENSORS: usize = 8;
const SHAPE: [i64; 2] = [1024, 4096];
const REPETITIONS: usize = 101;

fn main() -> Result<()> {
    let tensors = Vec::from_iter((0..TENSORS).map(|_| Tensor::rand(SHAPE, (Kind::Float, Device::Cpu))));
    let parts = || {
        Vec::from_iter(tensors.iter().enumerate().map(|(index, tensor)| {
            let label = Rectangle::whole(&SHAPE).label(&index.to_string());
            (label, LazyTensor::fallible(Kind::Float, &SHAPE, || Ok(tensor.shallow_clone())))
        }))
    };

    let mut ratios = vec![];
    for _ in 0..REPETITIONS {
        let plain = seconds(|dir| write_tensors(Some(dir), "plain", parts()))?;
        let checked = seconds(|dir| write_shard(Some(dir), "id", 0, parts()).map(drop))?;
        println!("{plain:.3} s without checksums, {checked:.3} s with them");
        ratios.push(checked / plain);
    }

    ratios.sort_by(f64::total_cmp);
    println!(
        "ratio {:.3} (quartiles {:.3} to {:.3})",
        ratios[REPETITIONS / 2],
        ratios[REPETITIONS / 4],
        ratios[3 * REPETITIONS / 4]
    );
    Ok(())
}

fn seconds(write: impl FnOnce(&Path) -> Result<()>) -> Result<f64> {
    let folder = tempfile::tempdir()?;
    let start = Instant::now();
    write(folder.path())?;
    Ok(start.elapsed().as_secs_f64())
}
