//! Seeded weight initialisation. Each element depends only on the seed, the model, the tensor and its index, so not on sharding.

use rlhf_checkpoint::layers::Init;
use rlhf_kernels::parallel;
use rlhf_kernels::philox::{self, Stream};
use tch::{Device, Kind, Tensor};

use crate::Model;
use crate::architecture::SCALAR_HEAD;
use crate::params::weights::Parameter;

/// The key of the random numbers that initialise a model.
#[derive(Clone, Copy, Debug)]
pub struct WeightInit<'a> {
    /// The run's seed.
    pub seed: u64,
    /// The model's name in the program: two critics of one run get different weights.
    pub model: &'a str,
}

impl WeightInit<'_> {
    /// Normal numbers around 0, f32, for the tensor `name`.
    pub fn normal(&self, name: &str, shape: &[i64], deviation: f64) -> Tensor {
        tensor(shape, self.normal_elements(name, deviation))
    }

    /// Some rows of [`WeightInit::normal`], for a matrix of `width` columns.
    pub(crate) fn normal_rows(&self, name: &str, rows: &[i64], width: usize, deviation: f64) -> Tensor {
        let element = self.normal_elements(name, deviation);
        let width = width as u64;
        tensor(&[rows.len() as i64, width as i64], |i| element(rows[(i / width) as usize] as u64 * width + i % width))
    }

    /// The function from an element's index to its normal number (Box and Muller, 1958).
    fn normal_elements(&self, name: &str, deviation: f64) -> impl Fn(u64) -> f32 + Sync {
        let stream = self.stream(name);
        let pair = move |k: u64| {
            // Never 0, whose logarithm is not finite.
            let radius = (-2.0 * (1.0 - stream.uniform(k, 0, 0)).ln()).sqrt();
            let (sin, cos) = (std::f64::consts::TAU * stream.uniform(k, 1, 0)).sin_cos();
            [radius * cos, radius * sin]
        };
        move |i| (deviation * pair(i / 2)[(i % 2) as usize]) as f32
    }

    /// Uniform numbers between `-bound` and `bound`, f32, for the tensor `name`.
    pub fn uniform(&self, name: &str, shape: &[i64], bound: f64) -> Tensor {
        let stream = self.stream(name);
        tensor(shape, move |i| (bound * (2.0 * stream.uniform(i, 0, 0) - 1.0)) as f32)
    }

    fn stream(&self, name: &str) -> Stream {
        let call = philox::hash(&format!("init {} {name}", self.model));
        Stream::new(self.seed, call, 0)
    }
}

/// Initialises all parameters as their descriptions say, which follow transformers.
pub(crate) fn fill(model: &Model, draws: &WeightInit) {
    for parameter in &model.layout.parameters {
        initialise(model, parameter, draws);
    }
}

/// Fills all parameters with noise of the magnitude that [`fill`] gives, in a tenth of the time, for profiling.
pub(crate) fn fill_with_noise(model: &Model) {
    let spread = model.config.init_range * 3f64.sqrt();
    let _ = model.flat.shallow_clone().uniform_(-spread, spread);
    for parameter in &model.layout.parameters {
        if let [width] = parameter.extent.whole[..] {
            let ones = Tensor::ones([width], (Kind::Float, Device::Cpu));
            model.put(parameter, &ones);
        }
    }
}

/// Initialises the head of a scalar model.
pub(crate) fn fill_head(model: &Model, draws: &WeightInit) {
    let name = format!("{SCALAR_HEAD}.weight");
    let mut parameters = model.layout.parameters.iter();
    if let Some(head) = parameters.find(|p| p.name == name) {
        initialise(model, head, draws);
    }
}

fn initialise(model: &Model, parameter: &Parameter, draws: &WeightInit) {
    let name = &parameter.name;
    let shape = &parameter.extent.whole[..];
    let values = match parameter.init {
        Init::Normal => draws.normal(name, shape, model.config.init_range),
        Init::Constant(value) => Tensor::full(shape, value, (Kind::Float, Device::Cpu)),
        Init::LogOfUniform { centre, radius } => (draws.uniform(name, shape, radius) + centre).log(),
    };
    model.put(parameter, &values);
}

fn tensor(shape: &[i64], number: impl Fn(u64) -> f32 + Sync) -> Tensor {
    let mut numbers = vec![0.0; shape.iter().product::<i64>() as usize];
    parallel::for_each_row(&mut numbers, 1, |i, x| x[0] = number(i as u64));
    Tensor::from_slice(&numbers).view(shape)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DRAWS: WeightInit = WeightInit { seed: 7, model: "critic" };

    #[test]
    fn normal_init_has_gaussian_moments() {
        let x = DRAWS.normal("x", &[100, 1001], 0.02).to_kind(Kind::Double) / 0.02;
        let count = x.numel() as f64;
        let moment = |p: f64| x.pow_tensor_scalar(p).mean(Kind::Double).double_value(&[]);
        assert!(moment(1.0).abs() < 4.0 / count.sqrt());
        assert!((moment(2.0) - 1.0).abs() < 4.0 * (2.0 / count).sqrt());
        assert!(moment(3.0).abs() < 4.0 * (15.0 / count).sqrt());
        assert!((moment(4.0) - 3.0).abs() < 4.0 * (96.0 / count).sqrt());
    }

    #[test]
    fn uniform_init_spans_its_bounds() {
        let x = DRAWS.uniform("x", &[20_000], 0.5);
        let low = x.min().double_value(&[]);
        let high = x.max().double_value(&[]);
        assert!((-0.5..-0.499).contains(&low) && (0.499..=0.5).contains(&high));
        assert!(x.mean(Kind::Double).double_value(&[]).abs() < 0.01);
    }

    #[test]
    fn weight_init_depends_only_on_seed_model_and_tensor_name() {
        let base = DRAWS.normal("x", &[8], 1.0);
        let longer = DRAWS.normal("x", &[40_000], 1.0);
        assert!(longer.narrow(0, 0, 8).equal(&base));

        let others = [
            WeightInit { seed: 8, ..DRAWS }.normal("x", &[8], 1.0),
            WeightInit { model: "judge", ..DRAWS }.normal("x", &[8], 1.0),
            DRAWS.normal("y", &[8], 1.0),
        ];
        assert!(others.iter().all(|other| !other.equal(&base)));
    }
}
