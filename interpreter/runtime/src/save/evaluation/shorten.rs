//! Shortening of a stored response to its share of an evaluation's bytes.

use rlhf_base::secrets;
use serde_json::Value as Json;

/// Bytes of a text that are kept in any case.
const MIN_TEXT_BYTES: usize = 32;

/// Parses the line of a sample, masks it, and shortens it to `max_bytes`. Long texts lose their middle, since a question or an
/// answer tends to be at one end.
pub fn to_fit(line: &str, max_bytes: usize) -> Json {
    // Masking comes first: half of a secret would not be recognized.
    let line = secrets::mask_known_in_json(line);
    // Only a reward's data that is nested beyond serde's limit does not parse.
    let Ok(mut sample) = serde_json::from_str::<Json>(&line) else {
        return serde_json::json!({ "shortened": true });
    };
    if line.len() <= max_bytes {
        return sample;
    }

    sample["shortened"] = true.into();
    remove(&mut sample, &["thumbnails"]);
    with_shorter_texts(&sample, max_bytes).unwrap_or_else(|_| {
        // The size comes from many small parts, such as hundreds of turns.
        remove(&mut sample, &["extra", "messages", "turn_rewards"]);
        if !sample["prompt"].is_string() {
            sample["prompt"] = sample["prompt"].to_string().into();
        }
        with_shorter_texts(&sample, max_bytes).unwrap_or_else(|shortest| shortest)
    })
}

fn remove(sample: &mut Json, names: &[&str]) {
    if let Some(fields) = sample.as_object_mut() {
        fields.retain(|name, _| !names.contains(&name.as_str()));
    }
}

/// Lowers the limit on a text until the sample fits. The error is the shortest attempt.
fn with_shorter_texts(sample: &Json, max_bytes: usize) -> Result<Json, Json> {
    let mut text_bytes = max_bytes;
    loop {
        let shorter = secrets::in_strings(sample.clone(), &|text| without_middle(text, text_bytes));
        let bytes = shorter.to_string().len();
        if bytes <= max_bytes {
            return Ok(shorter);
        }
        if text_bytes <= MIN_TEXT_BYTES {
            return Err(shorter);
        }
        // Lower the limit in proportion to the excess, and by another 10 %, so that few attempts are needed.
        text_bytes = (text_bytes * max_bytes / bytes * 9 / 10).max(MIN_TEXT_BYTES);
    }
}

fn without_middle(text: &str, max_bytes: usize) -> String {
    if text.len() <= max_bytes {
        return text.into();
    }
    let is_boundary = |at: &usize| text.is_char_boundary(*at);
    let start = (0..=max_bytes / 2).rfind(is_boundary).unwrap_or(0);
    let end = (text.len() - max_bytes / 2..text.len()).find(is_boundary).unwrap_or(text.len());
    format!("{}[{} bytes omitted]{}", &text[..start], end - start, &text[end..])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn shortening_keeps_both_ends_of_a_long_text() {
        let sample = json!({ "prompt": "Why?", "response": format!("First {} last", "é\n".repeat(30_000)) });
        assert_eq!(to_fit(&sample.to_string(), 200_000), sample);

        let short = to_fit(&sample.to_string(), 2_000);
        let response = short["response"].as_str().unwrap();
        assert!((1_500..=2_000).contains(&short.to_string().len()), "{short}");
        assert!(response.starts_with("First é") && response.contains("bytes omitted") && response.ends_with(" last"));
        assert_eq!((&short["prompt"], &short["shortened"]), (&json!("Why?"), &json!(true)));
    }

    #[test]
    fn shortening_bounds_an_episode_of_many_turns() {
        let turns = vec![json!({ "role": "user", "content": "again" }); 500];
        let short = to_fit(&json!({ "prompt": turns, "messages": turns, "response": "42" }).to_string(), 1_000);
        assert!(short.to_string().len() <= 1_000 && short["response"] == "42", "{short}");
    }

    #[test]
    fn shortening_leaves_no_part_of_a_secret() {
        secrets::learn_param("password", "QZQZQZQZQZQZQZQZQZQZQZ7");
        let line = json!({ "response": "QZQZQZQZQZQZQZQZQZQZQZ7 ".repeat(2_000) }).to_string();
        let short = to_fit(&line, 1_000).to_string();
        assert!(short.contains("bytes omitted") && !short.contains(['Q', 'Z']), "{short}");
    }
}
