//! Greedy decoding of SmolLM2-135M-Instruct against `tests/reference/generate_greedy.py`.

use super::*;

#[derive(serde::Deserialize)]
struct Expected {
    eos: Vec<u32>,
    new_tokens: usize,
    cases: Vec<Case>,
}

#[derive(serde::Deserialize)]
struct Case {
    prompt: Vec<u32>,
    response: Vec<u32>,
}

/// The model directory that `./test` provides.
fn smollm2() -> Result<PathBuf, String> {
    let dir = std::env::var_os("RLHF_SMOLLM2").map(PathBuf::from);
    dir.filter(|dir| dir.join("config.json").is_file())
        .ok_or_else(|| "RLHF_SMOLLM2 names no directory with SmolLM2-135M-Instruct: `./test` sets it".into())
}

#[test]
fn greedy_decoding_matches_transformers() -> Outcome {
    let expected: Expected = serde_json::from_str(include_str!("../../generate/greedy.json"))?;
    let model = Model::load(&smollm2()?, Dtype::F32)?;
    let prompts: Vec<Arc<[u32]>> = expected.cases.iter().map(|c| Arc::from(&c.prompt[..])).collect();
    assert_eq!(prompts.len(), 20);

    let rows: Vec<u64> = (0..20).collect();
    let sampling = Sampling { temperature: 0.0, max_tokens: expected.new_tokens, ..Sampling::default() };
    let request = GenerationRequest {
        first_samples: &[],
        slices: &[],
        prompts: &prompts,
        rows: &rows,
        group: 1,
        sampling: &sampling,
        key: KEY,
        max_rows: MAX_ROWS,
        cache: CacheSize::UNLIMITED,
        routing: None,
    };
    let tokenizer = TokenizerInfo { eos: &expected.eos, padding_ids: &[], decode: &letters };
    let generated = generate(&model, tokenizer, &request, &mut |_| true)?;

    for (i, case) in expected.cases.iter().enumerate() {
        assert_eq!(generated.responses[i], case.response, "prompt {i}");
        let ended = case.response.last().is_some_and(|t| expected.eos.contains(t));
        assert_eq!(generated.finished[i], ended, "prompt {i}");
    }
    Ok(())
}

#[test]
fn greedy_decoding_takes_the_argmax_of_a_full_forward_pass() -> Outcome {
    for name in FIXTURES.into_iter().chain(FAMILIES.iter().copied()) {
        let model = load(name, Dtype::F32)?;
        let prompts = prompts(&[&[5, 9, 31], &[17], &[40, 3, 3, 8, 22, 1, 19]]);
        let sampling = Sampling { temperature: 0.0, max_tokens: 20, ignore_eos: true, ..Sampling::default() };
        let generated = run(&model, &prompts, 1, &sampling)?;

        for (prompt, response) in prompts.iter().zip(&generated.responses) {
            assert_eq!(response.len(), 20);
            let sequence = [&prompt[..], response].concat();
            let logits = model.forward_logits(&sequence);
            for (i, &token) in response.iter().enumerate() {
                let row = logits.get((prompt.len() + i - 1) as i64);
                let best = row.max().double_value(&[]);
                let taken = row.double_value(&[i64::from(token)]);
                assert!(best - taken < 1e-4, "{name}, token {i}: {taken} under {best}");
            }
        }
    }
    Ok(())
}
