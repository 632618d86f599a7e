//! Conversions from the settings that a program declares to this crate's types.

use rlhf_graph::{self as graph, Base, Forward, Truncation};
use rlhf_kernels::sample::Rule;

use crate::{BaseFormat, Dtype, MomentFormat, Softmax};

impl From<Base> for BaseFormat {
    fn from(base: Base) -> Self {
        match base {
            Base::Full => Self::Full,
            Base::Nf4 => Self::Nf4,
        }
    }
}

impl From<graph::Moments> for MomentFormat {
    fn from(moments: graph::Moments) -> Self {
        match moments {
            graph::Moments::Full => Self::Full,
            graph::Moments::Bytes => Self::Bytes,
        }
    }
}

impl From<graph::Dtype> for Dtype {
    fn from(dtype: graph::Dtype) -> Self {
        match dtype {
            graph::Dtype::F32 => Self::F32,
            graph::Dtype::Bf16 => Self::Bf16,
        }
    }
}

impl From<&Forward> for Softmax {
    fn from(forward: &Forward) -> Softmax {
        let temperature = forward.temperature;
        let rule = |Truncation { top_k, top_p, min_p }| Rule { temperature, top_k, top_p, min_p };
        Softmax { temperature, truncation: forward.truncation.map(rule) }
    }
}
