//! Stop conditions of responses, and invalid requests.

use super::*;

fn plain() -> Sampling {
    Sampling { max_tokens: 40, ..Sampling::default() }
}

#[test]
fn eos_ends_a_response_and_is_included_in_it() -> Outcome {
    let model = load("qwen2", Dtype::F32)?;
    let generated = run(&model, &prompts(&[&[5, 9], &[7]]), 20, &plain())?;

    let mut ended = 0;
    for (response, finished) in generated.responses.iter().zip(&generated.finished) {
        assert_eq!(*finished, response.last() == Some(&2));
        assert!(*finished || response.len() == 40);
        assert!(!response[..response.len() - 1].contains(&2));
        ended += usize::from(*finished);
    }
    assert!(ended > 0, "some response ends early");

    let tokens: usize = generated.responses.iter().map(Vec::len).sum();
    assert_eq!(generated.logp.len(), tokens);
    assert!(generated.complete);
    Ok(())
}

#[test]
fn min_tokens_delays_eos_and_stop_strings() -> Outcome {
    let model = load("qwen2", Dtype::F32)?;
    let sampling = Sampling { min_tokens: 25, stop: vec!["a".into()], ..plain() };
    let generated = run(&model, &prompts(&[&[5, 9], &[7]]), 20, &sampling)?;
    for response in &generated.responses {
        assert!(response.len() >= 25);
        assert!(!response[..25].contains(&2));
    }
    Ok(())
}

#[test]
fn padding_ids_are_never_sampled() -> Outcome {
    let model = load("qwen2", Dtype::F32)?;
    let prompts = prompts(&[&[5, 9], &[7]]);
    let padding: Vec<u32> = (1..48).filter(|id| id % 3 != 2).collect();

    for (temperature, top_p, min_tokens) in [(1.0, None, 0), (3.0, Some(0.9), 5), (0.0, None, 3)] {
        let sampling = Sampling { temperature, top_p, min_tokens, ..plain() };
        let request = GenerationRequest {
            first_samples: &[],
            slices: &[],
            prompts: &prompts,
            rows: &[0, 1],
            group: 10,
            sampling: &sampling,
            key: KEY,
            max_rows: MAX_ROWS,
            cache: CacheSize::UNLIMITED,
            routing: None,
        };
        let generated = ask(&model, &request, &padding)?;
        let mut tokens = generated.responses.iter().flatten();
        assert!(tokens.all(|token| !padding.contains(token)));
    }
    Ok(())
}

#[test]
fn ignore_eos_forces_the_length() -> Outcome {
    let model = load("qwen2", Dtype::F32)?;
    let sampling = Sampling { ignore_eos: true, ..plain() };
    let generated = run(&model, &prompts(&[&[5, 9], &[7]]), 20, &sampling)?;
    assert!(generated.responses.iter().all(|r| r.len() == 40));
    assert!(generated.responses.iter().any(|r| r.contains(&2)));
    assert!(generated.finished.iter().all(|f| !f));
    Ok(())
}

#[test]
fn stop_string_ends_a_response_at_the_token_that_completes_it() -> Outcome {
    let model = load("llama-tied-gqa", Dtype::F32)?;
    let without_stop = Sampling { ignore_eos: true, ..plain() };
    let unstopped = run(&model, &prompts(&[&[5, 9], &[7]]), 8, &without_stop)?;

    // Two letters in a row that some response has.
    let stop = letters(&unstopped.responses[3][6..8]);
    let sampling = Sampling { stop: vec!["never".into(), stop.clone()], ..without_stop };
    let stopped = run(&model, &prompts(&[&[5, 9], &[7]]), 8, &sampling)?;

    for (i, response) in stopped.responses.iter().enumerate() {
        let text = letters(&unstopped.responses[i]);
        let expected = text.find(&stop).map_or(text.len(), |at| at + stop.len());
        assert_eq!(letters(response), text[..expected]);
        assert_eq!(stopped.finished[i], text.contains(&stop));
    }
    assert!(stopped.finished[3]);
    Ok(())
}

#[test]
fn generate_returns_partial_responses_when_cancelled() -> Outcome {
    let model = load("llama-tied-gqa", Dtype::F32)?;
    let prompts = prompts(&[&[5, 9], &[7], &[1, 2, 3]]);
    let sampling = Sampling { ignore_eos: true, ..plain() };
    let request = GenerationRequest {
        first_samples: &[],
        slices: &[],
        prompts: &prompts,
        rows: &[0, 1, 2],
        group: 2,
        sampling: &sampling,
        key: KEY,
        max_rows: 2,
        cache: CacheSize::UNLIMITED,
        routing: None,
    };
    let tokenizer = TokenizerInfo { eos: &[2], padding_ids: &[], decode: &letters };

    let mut polls = Vec::new();
    let generated = generate(&model, tokenizer, &request, &mut |progress| {
        polls.push(progress);
        progress.tokens < 90
    })?;

    assert!(!generated.complete);
    let lengths: Vec<usize> = generated.responses.iter().map(Vec::len).collect();
    assert_eq!(lengths, [40, 40, 5, 5, 0, 0]);
    let last = polls.last().map(|progress| (progress.rows, progress.done, progress.tokens));
    assert_eq!(last, Some((6, 2, 90)));
    Ok(())
}

#[test]
fn generate_rejects_invalid_requests() -> Outcome {
    let model = load("llama-tied-gqa", Dtype::F32)?;
    let error_of = |ids: &[&[u32]], group: usize, sampling: Sampling| {
        let result = run(&model, &prompts(ids), group, &sampling);
        result.err().map(|fault| fault.to_string()).unwrap_or_default()
    };
    let modified = |change: fn(&mut Sampling)| {
        let mut sampling = plain();
        change(&mut sampling);
        sampling
    };

    let long = vec![1; 230];
    let cases = [
        (error_of(&[&[5], &[]], 1, plain()), "the prompt of row 1 is empty"),
        (error_of(&[&[5]], 0, plain()), "a group of 0 responses"),
        (error_of(&[&[48]], 1, plain()), "the prompt of row 0 has token 48; the model has 48"),
        (
            error_of(&[&long], 1, plain()),
            "the prompt of row 0 has 230 tokens and its response up to 40: more than the model's 256 positions",
        ),
        (error_of(&[&[5]], 1, modified(|s| s.temperature = f64::NAN)), "temperature NaN is outside `0..`"),
        (error_of(&[&[5]], 1, modified(|s| s.top_p = Some(0.0))), "top_p 0 is outside `0..1`"),
        (error_of(&[&[5]], 1, modified(|s| s.top_k = Some(0))), "top_k 0 leaves no token"),
    ];
    for (message, expected) in cases {
        assert_eq!(message, expected);
    }
    Ok(())
}

#[test]
fn generate_reports_the_position_of_a_nan_logit() -> Outcome {
    let model = load("llama-tied-gqa", Dtype::F32)?;
    let _ = model.weights.norm.as_ref().expect("a final norm").weight.shallow_clone().fill_(f64::NAN);
    let fault = run(&model, &prompts(&[&[5, 9]]), 2, &plain());
    let message = fault.err().map(|fault| fault.to_string());
    let expected = "the logit of token 0 is not finite at token 0 of response 0 to row 0";
    assert_eq!(message.as_deref(), Some(expected));
    Ok(())
}

#[test]
fn generate_accepts_zero_prompts_and_zero_tokens() -> Outcome {
    let model = load("llama-tied-gqa", Dtype::F32)?;
    assert_eq!(run(&model, &[], 4, &plain())?.responses.len(), 0);

    let zero_tokens = Sampling { max_tokens: 0, ..plain() };
    let generated = run(&model, &prompts(&[&[5]]), 4, &zero_tokens)?;
    assert_eq!(generated.responses, vec![Vec::<u32>::new(); 4]);
    assert!(generated.complete);
    Ok(())
}
