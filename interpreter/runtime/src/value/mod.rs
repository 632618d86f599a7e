//! Values over named axes: the tensors and texts passed between the calls of a program.
//!
//! Numbers are f64 throughout: a few bytes a token, and exact enough that a loss does not depend on
//! the order in which its parts were summed. `none` is NaN.

mod broadcast;
mod concat;
mod routes;
mod select;
mod shapes;
mod sharded;

use std::sync::Arc;

use rlhf_graph::{AxisId, Elem};
use rlhf_text::Conversation;
use rlhf_text::row::Scalar;
use tch::{Kind, Tensor};

use crate::fault::{Fault, Result};

pub use broadcast::{align, numel, storage};
pub(crate) use broadcast::{align_tensor, dims, flat_indices, ragged_of};
pub use concat::concat;
pub use routes::{Move, Routes, all_gather_items, gather_json, pack_json, row_index, unpack_json};
pub use select::restrict;
pub(crate) use shapes::arange;
pub use shapes::{HeldResponse, Ragged, Shapes, Subset};
pub use sharded::ShardedItems;

/// Elements over named axes.
///
/// Without a ragged axis, storage has one dimension per axis in the order of `axes`. With one (always
/// the last), storage is flat: the axes it is not ragged over keep their dimensions, in order, and one
/// last dimension holds every token of every row that this rank holds. [`storage`] gives the sizes.
#[derive(Clone, Debug)]
pub struct Value {
    /// The axes, outermost first.
    pub axes: Vec<AxisId>,
    /// The elements.
    pub data: Data,
}

/// The elements of a [`Value`]; vectors are in storage order.
#[derive(Debug)]
pub enum Data {
    /// f64; NaN is none.
    Num(Tensor),
    /// Booleans.
    Bool(Tensor),
    /// Texts; `None` is none.
    Text(Vec<Option<Arc<str>>>),
    /// Conversations.
    Chat(Vec<Conversation>),
    /// Lists and `json` values; null is none.
    Json(Vec<Arc<serde_json::Value>>),
    /// Texts, conversations or lists whose elements are sharded over ranks.
    Sharded(Box<ShardedItems>),
}

impl Clone for Data {
    /// Tensors share their storage and their autograd history.
    fn clone(&self) -> Self {
        match self {
            Data::Num(tensor) => Data::Num(tensor.shallow_clone()),
            Data::Bool(tensor) => Data::Bool(tensor.shallow_clone()),
            Data::Text(items) => Data::Text(items.clone()),
            Data::Chat(items) => Data::Chat(items.clone()),
            Data::Json(items) => Data::Json(items.clone()),
            Data::Sharded(items) => Data::Sharded(items.clone()),
        }
    }
}

impl Value {
    /// Elements in storage form over `axes`.
    pub fn new(axes: Vec<AxisId>, data: Data) -> Value {
        Value { axes, data }
    }

    /// A number without axes.
    pub fn scalar(x: f64) -> Value {
        Value::new(vec![], Data::Num(Tensor::from(x)))
    }

    /// Numbers from a tensor of any float kind, in storage form. Gradient tracking is kept.
    pub fn num(axes: Vec<AxisId>, tensor: &Tensor) -> Value {
        Value::new(axes, Data::Num(tensor.to_kind(Kind::Double)))
    }

    /// Booleans from a tensor in storage form.
    pub fn bool(axes: Vec<AxisId>, tensor: &Tensor) -> Value {
        Value::new(axes, Data::Bool(tensor.to_kind(Kind::Bool)))
    }

    /// Numbers from a tensor of any shape, in storage order. Gradient tracking is kept.
    pub(crate) fn reshaped(axes: &[AxisId], tensor: &Tensor, shapes: &Shapes) -> Result<Value> {
        let sizes = storage(axes, shapes)?;
        Ok(Value::num(axes.to_vec(), &tensor.f_reshape(sizes)?))
    }

    /// Numbers in storage order.
    pub fn from_f64(axes: Vec<AxisId>, numbers: &[f64], shapes: &Shapes) -> Result<Value> {
        Value::reshaped(&axes, &Tensor::f_from_slice(numbers)?, shapes)
    }

    /// Booleans in storage order.
    pub fn from_bool(axes: Vec<AxisId>, flags: &[bool], shapes: &Shapes) -> Result<Value> {
        let tensor = Tensor::f_from_slice(flags)?.f_reshape(storage(&axes, shapes)?)?;
        Ok(Value::new(axes, Data::Bool(tensor)))
    }

    /// Texts in storage order.
    pub fn from_text(axes: Vec<AxisId>, texts: Vec<Option<Arc<str>>>) -> Value {
        Value::new(axes, Data::Text(texts))
    }

    /// Elements in storage order; `elem` is their type.
    pub fn from_scalars(axes: Vec<AxisId>, elem: Elem, scalars: Vec<Scalar>, shapes: &Shapes) -> Result<Value> {
        let mut numbers = vec![];
        let mut texts = vec![];
        let mut chats = vec![];
        let mut jsons = vec![];
        for scalar in scalars {
            match scalar {
                Scalar::Num(_) | Scalar::Bool(_) => numbers.extend(scalar.number()),
                Scalar::Text(text) => texts.push(text),
                Scalar::Chat(chat) => chats.push(chat),
                Scalar::Json(json) => jsons.push(json),
            }
        }

        let tensor = || Ok::<_, Fault>(Tensor::f_from_slice(&numbers)?.f_reshape(storage(&axes, shapes)?)?);
        let data = match elem {
            Elem::Float | Elem::Int => Data::Num(tensor()?),
            Elem::Bool => Data::Bool(tensor()?.f_to_kind(Kind::Bool)?),
            Elem::Text => Data::Text(texts),
            Elem::Chat => Data::Chat(chats),
            Elem::TextList | Elem::IntList | Elem::FloatList | Elem::Json | Elem::Image | Elem::ImageList => {
                Data::Json(jsons)
            }
        };
        Ok(Value { axes, data })
    }

    /// The elements in storage order.
    pub fn scalars(&self) -> Result<Vec<Scalar>> {
        Ok(match &self.data {
            Data::Num(tensor) => to_f64s(tensor)?.into_iter().map(Scalar::Num).collect(),
            Data::Bool(tensor) => to_bools(tensor)?.into_iter().map(Scalar::Bool).collect(),
            Data::Text(items) => items.iter().cloned().map(Scalar::Text).collect(),
            Data::Chat(items) => items.iter().cloned().map(Scalar::Chat).collect(),
            Data::Json(items) => items.iter().cloned().map(Scalar::Json).collect(),
            other @ Data::Sharded(_) => return Err(other.type_mismatch("a value that this rank has")),
        })
    }

    /// The tensor of a number or a boolean, booleans as 0 and 1.
    pub fn tensor(&self) -> Result<Tensor> {
        match &self.data {
            Data::Num(tensor) => Ok(tensor.shallow_clone()),
            Data::Bool(tensor) => Ok(tensor.f_to_kind(Kind::Double)?),
            other => Err(other.type_mismatch("numbers")),
        }
    }

    /// The tensor of a boolean.
    pub fn flags(&self) -> Result<&Tensor> {
        match &self.data {
            Data::Bool(tensor) => Ok(tensor),
            other => Err(other.type_mismatch("booleans")),
        }
    }

    /// The texts.
    pub fn texts(&self) -> Result<&[Option<Arc<str>>]> {
        match &self.data {
            Data::Text(texts) => Ok(texts),
            other => Err(other.type_mismatch("text")),
        }
    }

    /// Numbers or booleans in storage order, booleans as 0 and 1.
    pub fn numbers(&self) -> Result<Vec<f64>> {
        to_f64s(&self.tensor()?)
    }

    /// The number of a value without axes; a boolean as 0 or 1.
    pub fn as_f64(&self) -> Result<f64> {
        match self.numbers()?.as_slice() {
            [x] if self.axes.is_empty() => Ok(*x),
            _ => Err(Fault::internal("expected a scalar, found a value with axes")),
        }
    }
}

impl Data {
    /// The element type's name in messages.
    pub fn kind(&self) -> &'static str {
        match self {
            Data::Num(_) => "numbers",
            Data::Bool(_) => "booleans",
            Data::Text(_) => "text",
            Data::Chat(_) => "chat",
            Data::Json(_) => "lists or json values",
            Data::Sharded(_) => "a sharded value",
        }
    }

    fn type_mismatch(&self, expected: &str) -> Fault {
        Fault::new(format!("expected {expected}, found {}", self.kind()))
    }

    /// Gathers the elements at `index`, which holds positions in storage order; tensors take its shape.
    pub(crate) fn take(&self, index: &Tensor) -> Result<Data> {
        Ok(match self {
            Data::Num(tensor) => Data::Num(take_tensor(tensor, index)?),
            Data::Bool(tensor) => Data::Bool(take_tensor(tensor, index)?),
            Data::Text(items) => Data::Text(take_vec(items, index)?),
            Data::Chat(items) => Data::Chat(take_vec(items, index)?),
            Data::Json(items) => Data::Json(take_vec(items, index)?),
            Data::Sharded(items) => items.take(index)?,
        })
    }
}

fn take_tensor(tensor: &Tensor, index: &Tensor) -> Result<Tensor> {
    let flat = tensor.f_reshape(-1)?.f_index_select(0, &index.f_reshape(-1)?)?;
    Ok(flat.f_reshape(index.size())?)
}

fn take_vec<T: Clone>(items: &[T], index: &Tensor) -> Result<Vec<T>> {
    Ok(to_i64s(index)?.into_iter().map(|i| items[i as usize].clone()).collect())
}

pub(crate) fn to_f64s(tensor: &Tensor) -> Result<Vec<f64>> {
    Ok(tensor.f_detach()?.f_reshape(-1)?.try_into()?)
}

pub(crate) fn to_i64s(tensor: &Tensor) -> Result<Vec<i64>> {
    Ok(tensor.f_reshape(-1)?.try_into()?)
}

pub(crate) fn to_bools(tensor: &Tensor) -> Result<Vec<bool>> {
    Ok(tensor.f_reshape(-1)?.try_into()?)
}
