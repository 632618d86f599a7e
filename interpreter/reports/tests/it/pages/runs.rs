//! Synthetic run files, as a rank writes them.

use serde_json::{Value, json};

/// Lines of `metrics.jsonl` of PPO on eight devices.
pub fn metrics(iterations: usize) -> Vec<String> {
    let steps = (1..=iterations).map(|i| {
        let part = i as f64 / iterations as f64;
        // Deterministic, and as noisy as a real run.
        let noise = |k: f64| (i as f64 * k).sin() * (i as f64 * k * 0.37).cos();
        line(
            "step",
            i,
            json!({
                "score": 0.1 + 0.7 * part.powf(0.6) + 0.09 * noise(2.1),
                "kl": 6.0 * part + 0.8 * noise(1.3).abs(),
                "beta": 0.2 + 0.1 * part,
                "length": 212.0 + 140.0 * part + 20.0 * noise(0.9),
                "nothing": Value::Null,
                "policy.loss": -0.02 - 0.03 * part + 0.01 * noise(3.7),
                "policy.grad_norm": 1.2 + 0.5 * noise(5.1),
                "policy.lr": 1e-6 * (1.0 - part),
                "critic.loss": 0.4 * (-3.0 * part).exp() + 0.03 * noise(4.3).abs(),
            }),
            21.3 + noise(7.7),
        )
    });
    let evals = (0..=iterations).step_by(iterations.div_ceil(8).max(1)).map(|i| {
        let part = i as f64 / iterations.max(1) as f64;
        line("eval", i, json!({ "score": 0.12 + 0.66 * part.powf(0.6), "solved": 0.05 + 0.5 * part }), 30.0)
    });
    steps.chain(evals).collect()
}

fn line(kind: &str, iteration: usize, metrics: Value, seconds: f64) -> String {
    json!({
        "kind": kind,
        "iteration": iteration,
        "metrics": metrics,
        "seconds": {
            "roll": 0.41 * seconds, "ref": 0.1 * seconds, "s": 0.08 * seconds, "old": 0.12 * seconds,
            "train policy": 0.47 * seconds, "train critic": 0.33 * seconds, "next beta": 2e-5
        },
        "total_seconds": seconds,
        "sampled_tokens": 70_000
    })
    .to_string()
}

/// Lines of `samples.jsonl` with awkward responses: markup, right-to-left text, an empty one and a very long one.
pub fn samples(iterations: usize) -> Vec<String> {
    let texts = [
        ("What is 12 + 9?", "12 + 9 is <b>21</b> & that's \"final\".</p><script>alert(1)</script>"),
        ("ما هي عاصمة مصر؟", "القاهرة هي عاصمة مصر، وهي أكبر مدينة فيها."),
        ("Write a haiku.", "Snow on the old pond\n\u{202e}a frog thinks about jumping\nand goes back to bed"),
        ("Say nothing.", ""),
        ("Count.", "one two three "),
    ];
    let samples = (1..=iterations).flat_map(|iteration| {
        texts.into_iter().enumerate().map(move |(row, (prompt, response))| {
            let long = if row == 4 { 100_000 / response.len() } else { 1 };
            json!({
                "iteration": iteration, "call": "roll", "row": row, "sample": 0,
                "prompt": [{ "role": "system", "content": "Answer briefly." }, { "role": "user", "content": prompt }],
                "response": response.repeat(long),
                "finished": row != 4,
                "reward": (row as f64 * 0.25 + iteration as f64 * 0.01) / 2.0,
            })
            .to_string()
        })
    });
    samples.collect()
}
