//! What decoding keeps for later calls with the same model, so that a step is recorded once and not once per call.
//!
//! A recorded step remembers addresses. Its tables and activations keep theirs, and are refilled. Weights are changed in
//! place by training and by copies of other ranks' weights; where they are elsewhere all the same, as after they were
//! offloaded, steps are recorded anew. Keys and values are looked up, since their memory is too much to keep while a model
//! trains.

use rlhf_kernels::attention::gpu::KvTensors;
use rlhf_kernels::rotary::Rotary;
use tch::Tensor;

use super::kernel_fault;
use super::recording::Recording;
use crate::fault::Result;
use crate::generate::network::rotaries;
use crate::model::Model;

/// Recordings that are kept at most. A call has one for all its rows, one for half of them, and so on.
const MOST: usize = 16;

/// What all steps of a model share, and the steps.
#[derive(Debug)]
pub(super) struct RecordedSteps {
    /// Where the weights are: all are parts of one tensor.
    weights: usize,
    /// Positions that the angles are there for.
    positions: usize,
    /// Cosines and sines by position, and how much of a head is turned.
    pub(super) angles: Vec<(Tensor, usize)>,
    pub(super) layers: KvTensors,
    pub(super) recordings: Recordings,
}

/// Steps by their number of rows; the one that was used last is the last.
#[derive(Debug, Default)]
pub(super) struct Recordings(Vec<Recording>);

fn weights(model: &Model) -> usize {
    model.flat().data_ptr() as usize
}

impl RecordedSteps {
    /// Those of the last call if they fit the model as it is now, for sequences of at most `positions` tokens.
    pub(super) fn take(model: &Model, positions: usize) -> Result<RecordedSteps> {
        let kept = model
            .decoding
            .replace(None)
            .and_then(|kept| kept.downcast::<RecordedSteps>().ok());
        match kept.filter(|kept| kept.weights == weights(model) && kept.positions >= positions) {
            Some(kept) => Ok(*kept),
            None => RecordedSteps::new(model, positions),
        }
    }

    /// Keeps all but the keys and values for the next call.
    pub(super) fn keep(mut self, model: &Model) -> Result<()> {
        kernel_fault(self.layers.hold(vec![]))?;
        model.decoding.replace(Some(Box::new(self)));
        Ok(())
    }

    fn new(model: &Model, positions: usize) -> Result<RecordedSteps> {
        let (config, device) = (&model.config, model.device());
        // Longer sequences come: each time for twice as many.
        let positions = positions.next_power_of_two().min(config.positions);
        let there = |rotary: &Rotary| {
            (
                Tensor::from_slice(rotary.table()).to_device(device),
                rotary.dim(),
            )
        };
        let angles = rotaries(config, positions).iter().map(there).collect();
        Ok(RecordedSteps {
            weights: weights(model),
            positions,
            angles,
            layers: kernel_fault(KvTensors::new(
                config.attention_layers(),
                model.flat().kind(),
                device,
            ))?,
            recordings: Recordings::default(),
        })
    }
}

impl Recordings {
    /// The step of so many rows.
    pub(super) fn of(&mut self, rows: usize, model: &Model) -> Result<&mut Recording> {
        let known = self.0.iter().position(|recording| recording.rows() == rows);
        let recording = match known {
            Some(known) => self.0.remove(known),
            None => Recording::new(model, rows)?,
        };
        if self.0.len() == MOST {
            self.0.remove(0);
        }
        self.0.push(recording);
        let last = self.0.len() - 1;
        Ok(&mut self.0[last])
    }
}
