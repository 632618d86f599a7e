//! A model that decodes, whole or cut: its network here and the ranks that have the rest.
//!
//! What ranks exchange is between the pieces of work for the compute threads, never inside: a thread that waited for
//! another rank would keep others from their work.

use rlhf_comm::{Combine, Group};
use rlhf_kernels::attention::{Cache, TokenSlot};
use rlhf_kernels::panel::Panels;
use rlhf_kernels::parallel;
use rlhf_kernels::sample::{self, Request, Rule};

use super::draws::{self, Apart, Drawn};
use super::ends::{Entry, Exit};
use super::network::Network;
use crate::fault::Result;
use crate::model::Model;

/// A model's part of decoding and its peers.
pub(super) struct Decoder<'m> {
    model: &'m Model,
    entry: Option<Entry<'m>>,
    network: Network<'m>,
    exit: Option<Exit<'m>>,
    rule: Rule,
    logits: Vec<f32>,
    /// The other parts of the layers here.
    tensor: &'m dyn Group,
    /// The other layers.
    stages: &'m dyn Group,
}

impl<'m> Decoder<'m> {
    /// A view of `model` for sequences of at most `positions` tokens, drawn by `rule`.
    pub(super) fn new(model: &'m Model, positions: usize, rule: Rule) -> Result<Self> {
        Ok(Decoder {
            model,
            entry: Entry::new(model)?,
            network: Network::new(model, positions)?,
            exit: Exit::new(model)?,
            rule,
            logits: Vec::new(),
            tensor: &*model.peers.tensor,
            stages: &*model.peers.stages,
        })
    }

    /// Room for the keys and values of sequences with these numbers of tokens.
    pub(super) fn cache(&self, capacities: impl IntoIterator<Item = usize>) -> Cache {
        Cache::new(self.network.shape(), capacities)
    }

    /// Stages that work one after another.
    pub(super) fn stages(&self) -> usize {
        self.stages.members().len()
    }

    /// Runs the layers here on one token for each place. The last stage has their hidden states after it, for
    /// [`Decoder::hidden`].
    pub(super) fn forward(
        &mut self,
        cache: &mut Cache,
        tokens: &[u32],
        places: &[TokenSlot],
    ) -> Result<()> {
        let (network, entry) = (&mut self.network, &self.entry);
        let place = self.stages.place();
        if self.tensor.members().len() == 1 {
            if entry.is_none() {
                network.receive(self.stages, places.len())?;
            }
            parallel::run(|| {
                if let Some(entry) = entry {
                    network.x.resize(tokens.len());
                    entry.embed(tokens, places, &mut network.x);
                }
                network.forward(cache, places);
            });
        } else {
            match entry {
                None => network.receive(self.stages, places.len())?,
                Some(entry) => {
                    network.x.clear(tokens.len());
                    entry.embed(tokens, places, &mut network.x);
                    let sum = network.x.to_tensor();
                    self.tensor.all_reduce(&sum, Combine::Sum)?;
                    network.x.copy_tensor(&sum);
                }
            }
            network.forward_apart(cache, places, self.tensor)?;
        }
        if self.exit.is_none() {
            // Dropped, the message goes on: this stage has other rows to work on.
            self.stages.send(&network.x.to_tensor(), place + 1)?;
        }
        Ok(())
    }

    /// Hidden states of some rows of the last [`Decoder::forward`], `[rows, hidden]`, before the last norm.
    pub(super) fn hidden(&self, rows: &[usize]) -> Panels {
        self.network.x.gather(rows)
    }

    /// Whether tokens are drawn here.
    pub(super) fn is_last(&self) -> bool {
        self.exit.is_some()
    }

    /// A draw for each request, whose row is one of `hidden`; none but on the last stage.
    pub(super) fn draw(&mut self, hidden: &Panels, requests: &[Request]) -> Result<Vec<Drawn>> {
        let (Some(exit), logits, rule) = (&mut self.exit, &mut self.logits, &self.rule) else {
            return Ok(Vec::new());
        };
        if self.tensor.members().len() == 1 {
            return Ok(parallel::run(|| {
                exit.logits(hidden, logits);
                sample::sample_rows(logits, exit.tokens(), rule, requests)
            }));
        }
        parallel::run(|| exit.logits(hidden, logits));
        let config = &self.model.config;
        let apart = Apart {
            logits,
            tokens: self.model.cut.vocabulary(config),
            vocabulary: config.vocab,
            group: self.tensor,
        };
        apart.draw(rule, requests)
    }

    /// Tells the stages before the last what that has drawn.
    pub(super) fn tell(&self, draws: &[Drawn]) -> Result<()> {
        draws::tell(self.stages, draws)
    }

    /// What the last stage has told of `count` draws.
    pub(super) fn told(&self, count: usize) -> Result<Vec<Drawn>> {
        draws::told(self.stages, count)
    }
}
