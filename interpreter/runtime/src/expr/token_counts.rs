//! `tokens(prompt)`: lengths by the models' tokenizers.

use std::cell::RefCell;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use rlhf_graph::AxisId;
use rlhf_text::Tokenizer;
use rlhf_text::row::Scalar;

use crate::fault::{Fault, Result};
use crate::value::{Shapes, Value, align};

/// Entries after which the cache is emptied; they take about 70 MB.
const MAX_CACHED: usize = 3 << 20;

/// The tokenizers of a run, with a cache: a `where` sees the same rows in many iterations.
#[derive(Debug, Default)]
pub struct TokenCounts {
    tokenizers: Vec<Arc<Tokenizer>>,
    cache: RefCell<HashMap<u64, f64>>,
}

impl TokenCounts {
    /// `tokenizers` has one for each model.
    pub fn new(tokenizers: Vec<Arc<Tokenizer>>) -> Self {
        TokenCounts { tokenizers, cache: RefCell::default() }
    }

    pub(super) fn of(&self, prompts: &Value, model: usize, shapes: &Shapes) -> Result<Value> {
        let counts =
            prompts.scalars()?.iter().map(|prompt| self.count(prompt, None, model)).collect::<Result<Vec<_>>>()?;
        Value::from_f64(prompts.axes.clone(), &counts, shapes)
    }

    /// `tokens(response, after: prompt)`, over `axes`.
    pub(super) fn of_responses(
        &self,
        responses: &Value,
        prompts: &Value,
        model: usize,
        axes: &[AxisId],
        shapes: &Shapes,
    ) -> Result<Value> {
        let responses = align(responses, axes, shapes)?.scalars()?;
        let prompts = align(prompts, axes, shapes)?.scalars()?;
        let counts = responses.iter().zip(&prompts).map(|(response, prompt)| self.count(response, Some(prompt), model));
        Value::from_f64(axes.to_vec(), &counts.collect::<Result<Vec<_>>>()?, shapes)
    }

    fn count(&self, counted: &Scalar, after: Option<&Scalar>, model: usize) -> Result<f64> {
        let mut hasher = DefaultHasher::new();
        for operand in std::iter::once(counted).chain(after) {
            (model, operand.text()).hash(&mut hasher);
            if let Scalar::Chat(chat) = operand {
                serde_json::to_vec(&chat.exact()).ok().hash(&mut hasher);
            }
        }

        let mut cache = self.cache.borrow_mut();
        if let Some(count) = cache.get(&hasher.finish()) {
            return Ok(*count);
        }
        if cache.len() == MAX_CACHED {
            cache.clear();
        }

        rlhf_base::progress::advance();
        let tokenizer = self.tokenizers.get(model).ok_or_else(|| Fault::new("`tokens` has no value outside a run"))?;
        let count = after.map_or_else(|| tokenizer.count(counted), |prompt| tokenizer.count_after(counted, prompt))?;
        Ok(*cache.entry(hasher.finish()).or_insert(count))
    }
}
