//! Sampled tokens in a resume state: an i64 each, with the token in the low half and its log-probability in the high half.
//! Their MoE routing is a vector of its own.

use tch::Tensor;

use crate::fault::{Fault, Result};
use crate::model::RoutingRecords;

pub fn pack<'a>(tokens: &'a [u32], logp: &'a [f32]) -> impl Iterator<Item = i64> + 'a {
    tokens.iter().zip(logp).map(|(token, logp)| i64::from(logp.to_bits()) << 32 | i64::from(*token))
}

/// Takes `length` tokens from the front of `words`.
pub fn unpack(words: &mut &[i64], length: usize) -> Result<(Vec<u32>, Vec<f32>)> {
    let packed = take(words, length)?;
    Ok(packed.iter().map(|word| (*word as u32, f32::from_bits((word >> 32) as u32))).unzip())
}

/// The records of each response, after the number of their words; empty if no response has any.
pub fn pack_routing(responses: &[&RoutingRecords]) -> Result<Tensor> {
    let mut words = vec![];
    if responses.iter().any(|records| !records.is_empty()) {
        for records in responses {
            words.push(records.len() as i64);
            words.extend_from_slice(records);
        }
    }
    Ok(Tensor::f_from_slice(&words)?)
}

/// Takes a response's records from the front of `words`.
pub fn unpack_routing(words: &mut &[i64]) -> Result<RoutingRecords> {
    let length = words.split_off_first().map_or(0, |length| *length as usize);
    Ok(take(words, length)?.into())
}

fn take<'w>(words: &mut &'w [i64], length: usize) -> Result<&'w [i64]> {
    let lacking = || Fault::new("the resume state lacks tokens of its responses").help("copy the run directory again");
    words.split_off(..length).ok_or_else(lacking)
}
