//! The `place` block of a program: the devices and the sharding of each call.

use serde::{Deserialize, Serialize};

use crate::diag::{Code, Diagnostic};
use crate::display::number::count;
use crate::source::Span;

/// `place grpo on cluster(…) { … }`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WrittenPlan {
    /// The name of the program.
    pub program: String,
    /// The available devices.
    pub cluster: Cluster,
    /// The placement of each call.
    pub calls: Vec<Placed>,
    /// The item.
    pub span: Span,
}

/// `cluster(nodes: 2, gpus: 8, device: "h100-80g")`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Cluster {
    /// Number of machines.
    pub nodes: usize,
    /// Devices per machine.
    pub gpus: usize,
    /// The device type.
    pub device: String,
    /// The call.
    pub span: Span,
}

/// `roll on gpus(0, 16) { dp: 8, tp: 2 }`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Placed {
    /// The call's name: `roll`, `train policy`.
    pub name: String,
    /// The span of the name.
    pub name_span: Span,
    /// The first device.
    pub lo: usize,
    /// One past the last device.
    pub hi: usize,
    /// The span of `gpus(…)`.
    pub devices: Span,
    /// Data-parallel replicas.
    pub dp: usize,
    /// Tensor-parallel ranks.
    pub tp: usize,
    /// Pipeline stages.
    pub pp: usize,
    /// The other settings, as written.
    pub settings: Vec<(String, Setting)>,
    /// The span of each setting, including `dp`, `tp` and `pp`.
    pub spans: Vec<(String, Span)>,
    /// The line.
    pub span: Span,
}

/// The value of a setting.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Setting {
    /// `recompute: true`
    Bool(bool),
    /// `micro: 8`
    Int(usize),
    /// `offload: host`
    Word(String),
}

impl Cluster {
    /// Total number of devices.
    pub fn devices(&self) -> usize {
        self.nodes * self.gpus
    }
}

impl Placed {
    /// The span of a setting, or of the whole line if it is absent.
    pub fn at(&self, name: &str) -> Span {
        let entry = self.spans.iter().find(|(key, _)| key == name);
        entry.map_or(self.span, |(_, span)| *span)
    }

    /// An integer setting.
    pub fn int(&self, name: &str) -> Option<usize> {
        let entry = self.settings.iter().find(|(n, _)| n == name);
        match entry.map(|(_, setting)| setting) {
            Some(Setting::Int(n)) => Some(*n),
            _ => None,
        }
    }
}

/// P210 if `dp` replicas divide an update into more `shares` than it has `responses`.
pub fn idle_replicas(at: Span, dp: usize, shares: usize, responses: usize) -> Option<Diagnostic> {
    (shares > responses).then(|| {
        let message = format!("`dp: {dp}` leaves replicas idle: an update has only {}", count(responses, "response"));
        Diagnostic::warning(Code::IdleReplicas, at, message)
            .help("use fewer replicas, with `tp` or `cp` on the other devices, or a larger minibatch")
    })
}
