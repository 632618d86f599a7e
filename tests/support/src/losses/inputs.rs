//! The batches of the fixture as named inputs: rows without their padding, token log-probabilities in
//! place of logits.

use serde_json::{Value as Json, json};

use super::programs::Batch;

/// A named input: axes, outermost first, and nested lists.
pub struct Input {
    /// The name in the program.
    pub name: &'static str,
    /// The names of its axes.
    pub axes: &'static [&'static str],
    /// The elements.
    pub data: Json,
}

fn input(name: &'static str, axes: &'static [&'static str], data: Json) -> Input {
    Input { name, axes, data }
}

fn numbers(json: &Json) -> Vec<f64> {
    let items = json.as_array().expect("a list");
    items.iter().map(|x| x.as_f64().expect("a number")).collect()
}

fn rows(json: &Json) -> Vec<Vec<f64>> {
    json.as_array().expect("rows").iter().map(numbers).collect()
}

/// The entries of each row where the mask is 1.
fn select_masked(data: &Json, mask: &Json) -> Json {
    let pairs = rows(data).into_iter().zip(rows(mask));
    let row = |(x, m): (Vec<f64>, Vec<f64>)| -> Vec<f64> {
        let pairs = x.into_iter().zip(m);
        pairs.filter(|(_, m)| *m == 1.0).map(|(x, _)| x).collect()
    };
    json!(pairs.map(row).collect::<Vec<_>>())
}

/// A padded result without its padding.
pub fn without_padding(fixture: &Json, data: &Json, batch: Batch) -> Json {
    match batch {
        Batch::Whiten => select_masked(data, &fixture["trl"]["masked_whiten"]["mask"]),
        _ => select_masked(data, &fixture["inputs"]["mask"]),
    }
}

/// The inputs of one batch. `path` names the case, for inputs that the fixture stores with it.
pub fn for_batch(fixture: &Json, batch: Batch, path: &str) -> Vec<Input> {
    let trl = &fixture["trl"];
    let openrlhf = &fixture["openrlhf"];

    match batch {
        Batch::Policy => {
            let field = |name: &str| select_masked(&fixture["inputs"][name], &fixture["inputs"]["mask"]);
            vec![
                input("lp", &["B", "T"], field("log_prob")),
                input("old", &["B", "T"], field("old_log_prob")),
                input("ref", &["B", "T"], field("ref_log_prob")),
                input("v", &["B", "T"], field("values")),
                input("adv", &["B"], fixture["inputs"]["advantages_seq"].clone()),
                input("s", &["B"], fixture["inputs"]["scores"].clone()),
                input("r", &["B", "T"], {
                    let rewards = &openrlhf["compute_reward_klcoef0.05"];
                    select_masked(rewards, &fixture["inputs"]["mask"])
                }),
            ]
        }
        Batch::Sums => {
            let field = |name: &str| openrlhf["dpo_inputs"][name].clone();
            vec![
                input("win", &["B"], field("policy_chosen_logps")),
                input("lose", &["B"], field("policy_rejected_logps")),
                input("rw", &["B"], field("ref_chosen_logps")),
                input("rl", &["B"], field("ref_rejected_logps")),
            ]
        }
        Batch::Scores => vec![
            input("win", &["B"], openrlhf["rm"]["chosen"].clone()),
            input("lose", &["B"], openrlhf["rm"]["rejected"].clone()),
            input("gap", &["B"], openrlhf["rm"]["margin"].clone()),
        ],
        Batch::Means => vec![
            input("win", &["B"], trl["orpo"]["avg_chosen_logps"].clone()),
            input("lose", &["B"], trl["orpo"]["avg_rejected_logps"].clone()),
        ],
        Batch::Tokens => tokens(fixture, &["B", "L"]),
        Batch::Unpaired => tokens(fixture, &["E", "L"]),
        Batch::Singles => {
            let config = &super::at(fixture, path)["config"];
            let pairs = numbers(&config["KL_logps"]).into_iter();
            let pairs = pairs.zip(numbers(&config["ref_KL_logps"]));
            let log_ratios = pairs.map(|(p, q)| p - q).collect::<Vec<_>>();
            let responses = scored_tokens(fixture);
            vec![
                input("lp", &["B", "T"], per_token(&responses, &|t| t.logp)),
                input("ref", &["B", "T"], per_token(&responses, &|t| t.ref_logp)),
                input("good", &["B"], json!([1, 1, 1, 0, 0, 0])),
                input("other", &["C"], json!(log_ratios)),
            ]
        }
        Batch::Whiten => {
            let whiten = &trl["masked_whiten"];
            vec![input("x", &["B", "T"], select_masked(&whiten["values"], &whiten["mask"]))]
        }
        Batch::Groups => {
            let values = trl["nanstd"]["values"].as_array().expect("a list");
            let group = |g: &[Json]| g.iter().filter(|x| !x.is_null()).cloned().collect();
            let groups: Vec<Json> = values.chunks(4).map(group).collect();
            vec![input("r", &["B", "G"], json!(groups))]
        }
    }
}

/// One scored token of the batch of logits.
struct Token {
    logp: f64,
    ref_logp: f64,
    /// log Σp² under the policy.
    collision: f64,
    /// |∂logp/∂logits|²
    squared_grad: f64,
}

fn log_softmax(logits: &[f64]) -> Vec<f64> {
    let top = logits.iter().copied().fold(f64::MIN, f64::max);
    let sum: f64 = logits.iter().map(|x| (x - top).exp()).sum();
    logits.iter().map(|x| x - top - sum.ln()).collect()
}

/// The completion tokens of each row. The logits at t predict the token at t + 1.
fn scored_tokens(fixture: &Json) -> Vec<Vec<Token>> {
    let batch = &fixture["trl"]["dpo_inputs"];
    let ids = rows(&batch["input_ids"]);
    let mask = rows(&batch["completion_mask"]);
    let logits = |name: &str| -> Vec<Vec<Vec<f64>>> {
        let sequences = batch[name].as_array().expect("rows");
        sequences.iter().map(rows).collect()
    };
    let policy = logits("policy_logits");
    let reference = logits("ref_logits");

    let token = |row: usize, t: usize| {
        let id = ids[row][t] as usize;
        let p = log_softmax(&policy[row][t - 1]);
        let q = log_softmax(&reference[row][t - 1]);
        let squares: f64 = p.iter().map(|x| (2.0 * x).exp()).sum();
        Token { logp: p[id], ref_logp: q[id], collision: squares.ln(), squared_grad: squares + 1.0 - 2.0 * p[id].exp() }
    };

    let row = |row: usize| {
        let positions = (1..ids[row].len()).filter(|t| mask[row][*t] == 1.0);
        positions.map(|t| token(row, t)).collect()
    };
    (0..ids.len()).map(row).collect()
}

type TokenValue<'a> = &'a dyn Fn(&Token) -> f64;

fn per_token(rows: &[Vec<Token>], value: TokenValue) -> Json {
    let row = |r: &Vec<Token>| r.iter().map(value).collect::<Vec<f64>>();
    json!(rows.iter().map(row).collect::<Vec<_>>())
}

fn per_row(rows: &[Vec<Token>], value: TokenValue) -> Vec<f64> {
    rows.iter().map(|r| r.iter().map(value).sum()).collect()
}

/// Rows 0 to 2 are chosen and 3 to 5 rejected.
fn tokens(fixture: &Json, lose_axes: &'static [&'static str]) -> Vec<Input> {
    let responses = scored_tokens(fixture);
    let (win, lose) = responses.split_at(3);
    let margins = |value: TokenValue| -> Json {
        let pairs = per_row(win, value).into_iter().zip(per_row(lose, value));
        json!(pairs.map(|(a, b)| a - b).collect::<Vec<_>>())
    };
    let log_ratio = |t: &Token| t.logp - t.ref_logp;

    vec![
        input("win", &["B", "W"], per_token(win, &|t| t.logp)),
        input("lose", lose_axes, per_token(lose, &|t| t.logp)),
        input("ref_win", &["B", "W"], per_token(win, &|t| t.ref_logp)),
        input("ref_lose", lose_axes, per_token(lose, &|t| t.ref_logp)),
        input("same_win", &["B", "W"], per_token(win, &|t| t.collision)),
        input("same_lose", lose_axes, per_token(lose, &|t| t.collision)),
        // Sums of rows along axes of their own, for losses that compare rows with rows.
        input("w_again", &["C"], json!(per_row(win, &log_ratio))),
        input("l_again", &["D"], json!(per_row(lose, &log_ratio))),
        input("p_again", &["C"], margins(&|t| t.logp)),
        input("q_again", &["D"], margins(&|t| t.ref_logp)),
        input("q", &["F"], margins(&|t| t.ref_logp)),
    ]
}

/// See [`super::logits_norm`].
pub fn logits_norm(fixture: &Json, gradients: &[Json]) -> f64 {
    let squared_grads = scored_tokens(fixture);
    let squared_grads = squared_grads.iter().flatten().map(|t| t.squared_grad);
    let gradients: Vec<f64> = gradients.iter().flat_map(super::flat).collect();
    let parts = gradients.iter().zip(squared_grads);
    parts.map(|(g, s)| g * g * s).sum::<f64>().sqrt()
}
