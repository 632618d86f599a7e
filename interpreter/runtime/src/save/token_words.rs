//! Sampled tokens in a resume state: an i64 each, with the token in the low half and its log-probability in the high half.

use crate::fault::{Fault, Result};

pub fn pack<'a>(tokens: &'a [u32], logp: &'a [f32]) -> impl Iterator<Item = i64> + 'a {
    tokens.iter().zip(logp).map(|(token, logp)| i64::from(logp.to_bits()) << 32 | i64::from(*token))
}

/// Takes `length` tokens from the front of `words`.
pub fn unpack(words: &mut &[i64], length: usize) -> Result<(Vec<u32>, Vec<f32>)> {
    let own = words.split_off(..length).ok_or_else(|| {
        Fault::new("the resume state lacks tokens of its responses").help("copy the run directory again")
    })?;
    Ok(own.iter().map(|word| (*word as u32, f32::from_bits((word >> 32) as u32))).unzip())
}
