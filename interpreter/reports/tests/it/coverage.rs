//! How often the interval of a held-out gain holds zero, in simulated runs without a true gain.

use rlhf_formats::eval_row::EvalRow;
use rlhf_plan::job::Report;
use rlhf_reports::{Gain, HeldOut, Run};

const SIMULATIONS: u64 = 1000;
const METRIC: &str = "held_reward";

struct Source {
    prompts: usize,
    copies: usize,
    /// The noise of a single response; 0 for greedy decoding, whose copies are equal.
    sampling_noise: f64,
    mean: f64,
}

const DISTINCT: Source = Source { prompts: 40, copies: 1, sampling_noise: 0.0, mean: 0.0 };

/// Knuth's linear congruential generator.
pub struct Random(pub u64);

impl Random {
    pub fn uniform(&mut self) -> f64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 11) as f64 / (1u64 << 53) as f64
    }

    fn normal(&mut self) -> f64 {
        (-2.0 * (1.0 - self.uniform()).ln()).sqrt() * (std::f64::consts::TAU * self.uniform()).cos()
    }
}

/// The gain between two models that differ on each prompt, and are equally good on average.
fn simulated_gain(sources: &[Source], score: fn(f64) -> f64, random: &mut Random) -> Gain {
    let mut files = [String::new(), String::new()];
    let prompts = sources.iter().flat_map(|source| std::iter::repeat_n(source, source.prompts));
    for (prompt_id, source) in (0..).zip(prompts) {
        let ease = source.mean + random.normal();
        for (iteration, file) in files.iter_mut().enumerate() {
            let skill = ease + 0.7 * random.normal();
            for _ in 0..source.copies {
                let metrics = [(METRIC.into(), Some(score(skill + source.sampling_noise * random.normal())))].into();
                let row = EvalRow { iteration, prompt_id, row_id: Some(prompt_id), metrics, ..EvalRow::default() };
                *file += &(serde_json::to_string(&row).expect("a row is JSON") + "\n");
            }
        }
    }

    let report = |iteration| Report { iteration, metrics: [(METRIC.into(), Some(0.0))].into(), ..Report::default() };
    let run = Run { evals: vec![report(0), report(1)], ..Run::default() };
    HeldOut::read(&run, &[0, 1], |iteration| files[iteration].clone()).tasks.remove(0).gains.remove(0)
}

fn assert_covers(sources: &[Source]) {
    let mut random = Random(1);
    let mut coverage = |score| {
        let gains = (0..SIMULATIONS).map(|_| simulated_gain(sources, score, &mut random));
        let trusted = gains.inspect(|gain| assert!(!gain.has_too_few_prompts));
        trusted.filter(|gain| gain.standard_error >= Some(gain.change().abs() / 2.0)).count()
    };

    let continuous = coverage(|skill| skill);
    let binary = coverage(|skill| f64::from(skill > 0.0));
    println!("of {SIMULATIONS}: {continuous} with continuous scores, {binary} with binary ones");
    assert!((930..=970).contains(&continuous) && binary >= 930, "{continuous} and {binary}");
}

#[test]
fn gain_covers_zero_with_distinct_prompts() {
    assert_covers(&[DISTINCT]);
}

#[test]
fn slow_gain_covers_zero_with_repeated_prompts() {
    assert_covers(&[Source { prompts: 30, copies: 8, ..DISTINCT }]);
}

#[test]
fn slow_gain_covers_zero_with_several_samples() {
    assert_covers(&[Source { copies: 4, sampling_noise: 1.0, ..DISTINCT }]);
}

#[test]
fn slow_gain_covers_zero_with_uneven_sources() {
    let hard = Source { prompts: 30, copies: 4, sampling_noise: 0.5, mean: -1.0 };
    assert_covers(&[hard, Source { prompts: 100, mean: 1.0, ..DISTINCT }, Source { prompts: 3, ..DISTINCT }]);
}

#[test]
fn gain_calls_few_prompts_too_few_however_many_rows_they_have() {
    let repeated = || Source { prompts: 3, copies: 32, ..DISTINCT };
    for (sources, prompts) in [(vec![repeated()], 3), (vec![repeated(), DISTINCT], 43)] {
        let gain = simulated_gain(&sources, |skill| skill, &mut Random(1));
        assert_eq!(gain.prompts, prompts);
        assert!(gain.basis().contains("too few prompts"), "{}", gain.basis());
    }
}
