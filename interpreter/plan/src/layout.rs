//! Parallel layouts (dp, tp, pp, ep, cp, ZeRO) and the device mesh of a call.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

pub use rlhf_checkpoint::shard::part;
use rlhf_checkpoint::shard::{ModelShard, ShardIndex};
use serde::{Deserialize, Serialize};

/// The most devices that a plan is made for.
pub(crate) const MAX_DEVICES: usize = 1 << 16;

/// The parallelism of a call. No setting changes a result beyond the order of additions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Layout {
    /// Data-parallel replicas: each computes its part of the rows.
    pub dp: usize,
    /// Tensor-parallel size: each rank holds a shard of every layer.
    pub tp: usize,
    /// Pipeline stages: each holds some of the layers.
    pub pp: usize,
    /// Expert-parallel size: the ranks that divide an MoE's experts. It divides `tp`, or is a multiple of `tp` that divides
    /// `tp × dp`. With 1 every tensor-parallel rank holds a shard of each expert.
    pub ep: usize,
    /// Context-parallel size: this many consecutive replicas get the same rows, and each computes its part of their tokens. It
    /// divides `dp`.
    #[serde(default = "one", skip_serializing_if = "is_one")]
    pub cp: usize,
    /// Sequence parallelism: activations that tensor-parallel ranks would replicate are sharded by token.
    pub sp: bool,
    /// ZeRO stage (Rajbhandari et al., 2020): 0 shards nothing, 1 the optimizer state, 2 also gradients, 3 also weights.
    pub zero: u8,
    /// Prompts in a micro-batch; without it a micro-batch has as many as fit a budget of tokens.
    pub micro: Option<usize>,
    /// Responses that are decoded together.
    pub decode: Option<usize>,
    /// Activation checkpointing: activations are recomputed in the backward pass.
    pub recompute: bool,
    /// State that is offloaded.
    pub offload: Option<Offload>,
}

fn one() -> usize {
    1
}

fn is_one(size: &usize) -> bool {
    *size == 1
}

/// State that is kept in host memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Offload {
    /// The model's weights and training state, between the calls that need them: `offload: host`.
    Host,
    /// The optimizer state, which each step streams through the device in buckets: `offload: optimizer`.
    Optimizer,
}

impl Default for Layout {
    /// Everything on one device.
    fn default() -> Self {
        Layout::of(1, 1, 1)
    }
}

impl Layout {
    /// A layout of these sizes, without any other setting.
    pub fn of(dp: usize, tp: usize, pp: usize) -> Layout {
        Layout {
            dp,
            tp,
            pp,
            ep: 1,
            cp: 1,
            sp: false,
            zero: 0,
            micro: None,
            decode: None,
            recompute: false,
            offload: None,
        }
    }

    /// Number of ranks.
    #[inline]
    pub fn ranks(&self) -> usize {
        self.dp * self.tp * self.pp
    }

    /// Number of shares of a batch: Megatron's data-parallel size, which excludes `cp`. Replica `r` takes share `r / cp`.
    pub fn batch_shards(&self) -> usize {
        self.dp.div_ceil(self.cp)
    }

    /// Consecutive replicas that share one set of experts, and exchange tokens by all-to-all; 1 unless `ep` exceeds `tp`.
    #[inline]
    pub fn expert_replicas(&self) -> usize {
        // A dense model ignores `ep`, so it may have any value.
        let fits = self.ep.is_multiple_of(self.tp) && (self.tp * self.dp).is_multiple_of(self.ep);
        if fits { self.ep / self.tp } else { 1 }
    }

    /// Replicas that hold the same experts: Megatron's expert data-parallel size.
    pub fn expert_dp(&self) -> usize {
        self.dp / self.expert_replicas()
    }
}

/// The numeric settings of a layout's short form, by letter, in written order.
const NUMBERS: [(char, &str); 8] =
    [('d', "dp"), ('t', "tp"), ('p', "pp"), ('e', "ep"), ('c', "cp"), ('z', "zero"), ('m', "micro"), ('g', "decode")];

/// The flags of a layout's short form.
const FLAGS: [(&str, &str); 4] =
    [("sp", "sp"), ("rc", "recompute"), ("oh", "offload: host"), ("oo", "offload: optimizer")];

/// Upper limit of every setting.
const MAX_SETTING: usize = 1_000_000;

/// `d4t2p1`: dp 4, tp 2, pp 1. Other settings follow: `e2` ep, `c2` cp, `z1` zero, `m8` micro, `g16` decode (responses
/// generated together), `sp`, `rc` recompute, `oh` and `oo` offload of the weights or the optimizer. So `d4t2p1z1m8rc` is
/// `{ dp: 4, tp: 2, zero: 1, micro: 8, recompute: true }`.
impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "d{}t{}p{}", self.dp, self.tp, self.pp)?;

        let numbers = [
            ('e', (self.ep > 1).then_some(self.ep)),
            ('c', (self.cp > 1).then_some(self.cp)),
            ('z', (self.zero > 0).then_some(self.zero.into())),
            ('m', self.micro),
            ('g', self.decode),
        ];
        for (letter, number) in numbers {
            if let Some(number) = number {
                write!(f, "{letter}{number}")?;
            }
        }

        let flags = [
            (self.sp, "sp"),
            (self.recompute, "rc"),
            (self.offload == Some(Offload::Host), "oh"),
            (self.offload == Some(Offload::Optimizer), "oo"),
        ];
        flags.iter().filter(|(is_set, _)| *is_set).try_for_each(|(_, word)| f.write_str(word))
    }
}

/// Parses the short form, in any order; omitted settings are as on one device. The error names the fault and a valid form.
impl FromStr for Layout {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut layout = Layout::default();
        let mut seen: Vec<&str> = vec![];
        let mut rest = text;
        while !rest.is_empty() {
            let (name, after) = match FLAGS.iter().find(|(word, _)| rest.starts_with(word)) {
                Some((word, name)) => {
                    layout.set_flag(word);
                    (*name, &rest[word.len()..])
                }
                None => {
                    let (name, number, after) = parse_numeric_setting(rest)?;
                    layout.set_number(name, number)?;
                    (name, after)
                }
            };

            let setting = name.split(':').next().unwrap_or(name);
            if seen.contains(&setting) {
                return Err(format!("`{text}` sets `{setting}` twice"));
            }
            seen.push(setting);
            rest = after;
        }

        let ranks = layout.dp.saturating_mul(layout.tp);
        match ranks.saturating_mul(layout.pp) {
            _ if seen.is_empty() => Err(format!("a layout is expected; {EXAMPLE}")),
            ranks if ranks > MAX_SETTING => Err(format!("`{text}` takes {ranks} ranks")),
            _ => Ok(layout),
        }
    }
}

const EXAMPLE: &str = "`d4t2p1` is dp 4, tp 2, pp 1";

/// Parses a letter with its number, and returns the rest.
fn parse_numeric_setting(text: &str) -> Result<(&'static str, usize, &str), String> {
    let letter = text.chars().next().unwrap_or_default();
    let Some((_, name)) = NUMBERS.iter().find(|(known, _)| *known == letter) else {
        let letters = NUMBERS.map(|(letter, name)| format!("`{letter}` {name}"));
        let words = FLAGS.map(|(word, setting)| format!("`{word}` {setting}"));
        return Err(format!(
            "`{text}` does not begin with a layout setting; {EXAMPLE}. Settings with a number: {}; without one: {}",
            letters.join(", "),
            words.join(", ")
        ));
    };

    // The letter is ASCII.
    let digits = &text[1..];
    let end = digits.find(|c: char| !c.is_ascii_digit()).unwrap_or(digits.len());
    match digits[..end].parse() {
        Ok(number) if number <= MAX_SETTING => Ok((name, number, &digits[end..])),
        _ if end == 0 => Err(format!("`{letter}` has no number after it; {EXAMPLE}")),
        _ => Err(format!("`{name}` cannot be {}", &digits[..end])),
    }
}

impl Layout {
    fn set_flag(&mut self, word: &str) {
        match word {
            "sp" => self.sp = true,
            "rc" => self.recompute = true,
            "oh" => self.offload = Some(Offload::Host),
            _ => self.offload = Some(Offload::Optimizer),
        }
    }

    fn set_number(&mut self, name: &str, number: usize) -> Result<(), String> {
        match (name, number) {
            ("zero", 0..=3) => self.zero = number as u8,
            ("zero", _) => {
                return Err(format!(
                    "`zero` cannot be {number}: 1 shards the optimizer, 2 also gradients, 3 also weights"
                ));
            }
            (_, 0) => return Err(format!("`{name}` cannot be 0")),
            ("dp", _) => self.dp = number,
            ("tp", _) => self.tp = number,
            ("pp", _) => self.pp = number,
            ("ep", _) => self.ep = number,
            ("cp", _) => self.cp = number,
            ("micro", _) => self.micro = Some(number),
            _ => self.decode = Some(number),
        }
        Ok(())
    }
}

/// A device mesh: a layout on consecutive ranks, ordered tp (innermost), dp, pp.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Mesh {
    /// The first rank.
    pub first: usize,
    /// The parallelism.
    pub layout: Layout,
}

/// A rank's coordinates in a mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Coordinates {
    /// Data-parallel rank.
    pub dp: usize,
    /// Tensor-parallel rank.
    pub tp: usize,
    /// Pipeline stage.
    pub pp: usize,
}

impl Mesh {
    /// Whether both meshes give every rank the same shard of a model, so that one weight copy serves both.
    #[inline]
    pub fn shards_like(&self, other: &Mesh) -> bool {
        let sharding = |mesh: &Mesh| {
            let Layout { dp, tp, pp, ep, .. } = mesh.layout;
            (mesh.first, dp, tp, pp, ep, mesh.layout.zero == 3)
        };
        sharding(self) == sharding(other)
    }

    /// The global ranks of the mesh.
    #[inline]
    pub fn ranks(&self) -> Range<usize> {
        self.first..self.first + self.layout.ranks()
    }

    /// Whether two meshes have a rank in common.
    #[inline]
    pub(crate) fn intersects(&self, other: &Mesh) -> bool {
        self.first < other.ranks().end && other.first < self.ranks().end
    }

    /// The coordinates of a global rank, if it is in the mesh.
    pub fn coordinates(&self, rank: usize) -> Option<Coordinates> {
        let Layout { dp, tp, .. } = self.layout;
        let offset = rank.checked_sub(self.first).filter(|offset| *offset < self.layout.ranks())?;
        Some(Coordinates { tp: offset % tp, dp: offset / tp % dp, pp: offset / (tp * dp) })
    }

    /// The global rank at these coordinates.
    pub fn rank(&self, coords: Coordinates) -> usize {
        let Layout { dp, tp, .. } = self.layout;
        self.first + (coords.pp * dp + coords.dp) * tp + coords.tp
    }

    /// The tensor-parallel group of a rank.
    pub fn tensor_group(&self, coords: Coordinates) -> Vec<usize> {
        let tp = 0..self.layout.tp;
        tp.map(|tp| self.rank(Coordinates { tp, ..coords })).collect()
    }

    /// The data-parallel group of a rank.
    pub fn data_group(&self, coords: Coordinates) -> Vec<usize> {
        let dp = 0..self.layout.dp;
        dp.map(|dp| self.rank(Coordinates { dp, ..coords })).collect()
    }

    /// The context-parallel group of a rank: the replicas that get the same rows.
    pub fn context_group(&self, coords: Coordinates) -> Vec<usize> {
        let first = coords.dp - coords.dp % self.layout.cp;
        let dp = first..first + self.layout.cp;
        dp.map(|dp| self.rank(Coordinates { dp, ..coords })).collect()
    }

    /// One rank for each of the [`Layout::batch_shards`], in order: those with this rank's context-parallel rank.
    pub fn batch_group(&self, coords: Coordinates) -> Vec<usize> {
        let replicas = self.data_group(coords).into_iter();
        let cp = self.layout.cp;
        replicas.skip(coords.dp % cp).step_by(cp).collect()
    }

    /// The ranks that hold one set of experts with this one: all of [`Layout::expert_replicas`] consecutive replicas.
    pub fn expert_group(&self, coords: Coordinates) -> Vec<usize> {
        let replicas = self.layout.expert_replicas();
        let dp = coords.dp - coords.dp % replicas;
        let first = self.rank(Coordinates { dp, tp: 0, ..coords });
        (first..first + replicas * self.layout.tp).collect()
    }

    /// The ranks of the data-parallel group that hold the same experts.
    pub fn expert_data_group(&self, coords: Coordinates) -> Vec<usize> {
        let replicas = self.layout.expert_replicas();
        let data_group = self.data_group(coords).into_iter();
        data_group.skip(coords.dp % replicas).step_by(replicas).collect()
    }

    /// The pipeline-parallel group of a rank, first stage first.
    pub fn stage_group(&self, coords: Coordinates) -> Vec<usize> {
        let pp = 0..self.layout.pp;
        pp.map(|pp| self.rank(Coordinates { pp, ..coords })).collect()
    }

    /// The shard of a model that the rank at these coordinates holds.
    pub fn shard(&self, at: Coordinates) -> ModelShard {
        let shard = |index, count| ShardIndex { index, count };
        let replicas = self.layout.expert_replicas();
        ModelShard {
            tp: shard(at.tp, self.layout.tp),
            pp: shard(at.pp, self.layout.pp),
            ep: self.layout.ep,
            expert_replica: shard(at.dp % replicas, replicas),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mesh_gives_every_rank_coordinates_and_groups() {
        let layout = Layout { dp: 3, tp: 2, pp: 2, ..Layout::default() };
        let mesh = Mesh { first: 5, layout };
        assert_eq!(mesh.ranks(), 5..17);
        assert_eq!((mesh.coordinates(4), mesh.coordinates(17)), (None, None));
        for rank in mesh.ranks() {
            let coords = mesh.coordinates(rank).expect("a rank of the mesh");
            assert_eq!(mesh.rank(coords), rank);
            assert_eq!(mesh.tensor_group(coords)[coords.tp], rank);
            assert_eq!(mesh.data_group(coords)[coords.dp], rank);
            assert_eq!(mesh.stage_group(coords)[coords.pp], rank);
        }
        let coords = mesh.coordinates(5).expect("the first rank");
        assert_eq!(mesh.tensor_group(coords), [5, 6]);
        assert_eq!(mesh.data_group(coords), [5, 7, 9]);
        assert_eq!(mesh.stage_group(coords), [5, 11]);
    }

    #[test]
    fn context_group_has_consecutive_replicas() -> Result<(), String> {
        let layout = "d6t2c3".parse()?;
        let mesh = Mesh { first: 0, layout };
        let coords = mesh.coordinates(9).expect("a rank of the mesh");
        assert_eq!(mesh.context_group(coords), [7, 9, 11]);
        assert_eq!(mesh.batch_group(coords), [3, 9]);
        Ok(())
    }

    #[test]
    fn expert_group_has_consecutive_replicas() {
        let groups = |layout: &str, rank| {
            let layout = layout.parse().expect("a layout");
            let mesh = Mesh { first: 1, layout };
            let coords = mesh.coordinates(rank).expect("a rank of the mesh");
            [mesh.expert_group(coords), mesh.expert_data_group(coords)]
        };
        assert_eq!(groups("d4t2p2e4", 16), [vec![13, 14, 15, 16], vec![12, 16]]);
        assert_eq!(groups("d2e2", 1), [vec![1, 2], vec![1]]);
        for within_tp in ["d2t2", "d2t2e2", "d2t2e3", "d2t2e8"] {
            assert_eq!(groups(within_tp, 3), [vec![3, 4], vec![1, 3]]);
        }
    }

    #[test]
    fn layout_round_trips_through_its_short_form() {
        for text in ["d4t2p1", "d1t8p2e4z3m8g16sprcoh", "d4t1p1c2z1oo"] {
            let layout: Layout = text.parse().expect("a layout");
            assert_eq!(layout.to_string(), text);
        }
        let short: Layout = "t2sp".parse().expect("a layout");
        assert_eq!((short.ranks(), short.sp), (2, true));
    }

    #[test]
    fn cp_is_stored_only_where_it_is_set() -> Result<(), serde_json::Error> {
        for (cp, shares) in [(1, 8), (4, 2)] {
            let layout = Layout { cp, ..Layout::of(8, 1, 1) };
            let stored = serde_json::to_string(&layout)?;
            assert_eq!(stored.contains("cp"), cp > 1);
            assert_eq!(serde_json::from_str::<Layout>(&stored)?, layout);
            assert_eq!(layout.batch_shards(), shares);
        }
        Ok(())
    }

    #[test]
    fn layout_parse_errors_name_the_fault() {
        let refused = |text: &str, part: &str| {
            let error = text.parse::<Layout>().expect_err(text);
            assert!(error.contains(part), "{error}");
        };
        refused("", "`d4t2p1`");
        refused("dp2", "`d` has no number after it");
        refused("x2", "does not begin with a layout setting");
        refused("d2d4", "sets `dp` twice");
        refused("ohoo", "sets `offload` twice");
        refused("d0", "`dp` cannot be 0");
        refused("z4", "1 shards the optimizer");
        refused("d99999999999999999999", "`dp` cannot be 99999999999999999999");
        refused("d100000t100000", "takes 10000000000 ranks");
        refused("é", "does not begin with a layout setting");
    }

    #[test]
    fn parts_of_a_range_cover_every_index_once() {
        let parts: Vec<_> = (0..4).map(|i| part(10, 4, i)).collect();
        assert_eq!(parts, [0..2, 2..5, 5..7, 7..10]);
    }
}
