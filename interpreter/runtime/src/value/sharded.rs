//! Values that the ranks of a group hold in parts: texts per response, and everything per token.
//!
//! A sharded text has all its elements on every rank, but only the holder's is real. A value over a sharded token axis stores only
//! the tokens of the responses that this rank holds.

use std::sync::Arc;

use rlhf_comm::Group;
use rlhf_text::{Conversation, ExactConversation};
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;
use tch::{Kind, Tensor};

use super::routes::{Move, Routes, all_gather_items};
use super::{Data, Ragged, Shapes, Value, take_vec};
use crate::fault::Result;

/// Texts, conversations or lists, each of which one rank holds.
#[derive(Clone, Debug)]
pub struct ShardedItems {
    /// All elements; those of other ranks are placeholders.
    pub items: Data,
    /// The holder of each element, as a member of [`Shapes::group`].
    pub holders: Vec<usize>,
}

/// A non-numeric element in its serialized form.
#[derive(Serialize, Deserialize)]
enum Item {
    Text(Option<Arc<str>>),
    Chat(ExactConversation),
    Json(Arc<Json>),
}

impl Data {
    /// Marks `items` as sharded if `shapes` has a group, even a group of one rank, so that all sections of a mesh agree
    /// on which values are sharded.
    pub fn sharded(items: Data, holders: Vec<usize>, shapes: &Shapes) -> Data {
        match shapes.group() {
            Some(_) => Data::Sharded(Box::new(ShardedItems { items, holders })),
            None => items,
        }
    }

    fn item(&self, position: usize) -> Item {
        match self {
            Data::Text(texts) => Item::Text(texts[position].clone()),
            Data::Chat(chats) => Item::Chat(chats[position].exact()),
            Data::Json(jsons) => Item::Json(jsons[position].clone()),
            Data::Num(_) | Data::Bool(_) | Data::Sharded(_) => Item::Json(Arc::default()),
        }
    }

    /// `count` elements of this type: the given ones, and placeholders.
    fn with_items(&self, count: usize, items: impl IntoIterator<Item = (usize, Item)>) -> Data {
        let mut data = match self {
            Data::Text(_) => Data::Text(vec![None; count]),
            Data::Chat(_) => Data::Chat(vec![Conversation::user(""); count]),
            _ => Data::Json(vec![Arc::default(); count]),
        };
        for (position, item) in items {
            match (&mut data, item) {
                (Data::Text(texts), Item::Text(text)) => texts[position] = text,
                (Data::Chat(chats), Item::Chat(chat)) => chats[position] = chat.into(),
                (Data::Json(jsons), Item::Json(json)) => jsons[position] = json,
                _ => {}
            }
        }
        data
    }
}

impl ShardedItems {
    pub(super) fn take(&self, index: &Tensor) -> Result<Data> {
        Ok(Data::Sharded(Box::new(ShardedItems {
            items: self.items.take(index)?,
            holders: take_vec(&self.holders, index)?,
        })))
    }

    /// Sends each element to the members `to`. Returns the elements, with placeholders for those that did not come here.
    pub fn moved<I: IntoIterator<Item = usize>>(&self, group: &dyn Group, to: impl Fn(usize) -> I) -> Result<Data> {
        let moves = self
            .holders
            .iter()
            .enumerate()
            .flat_map(|(item, &from)| to(item).into_iter().map(move |to| Move { item, from, to }));
        let items = Routes::new(group, moves).items(|position| self.items.item(position))?;
        Ok(self.items.with_items(self.holders.len(), items))
    }
}

impl Value {
    /// The holders of the elements of a sharded text, conversation or list.
    pub fn sharded_items(&self) -> Option<&ShardedItems> {
        match &self.data {
            Data::Sharded(sharded) => Some(sharded),
            _ => None,
        }
    }

    /// This value with all its texts on every rank. Collective if they are sharded.
    pub fn gathered(self, shapes: &Shapes) -> Result<Value> {
        let (Some(sharded), Some(group)) = (self.sharded_items(), shapes.group()) else {
            return Ok(self);
        };
        let data = match group.members().len() {
            1 => sharded.items.clone(),
            ranks => sharded.moved(group, |_| 0..ranks)?,
        };
        Ok(Value { data, ..self })
    }

    /// Completes an element-wise result whose elements are valid only on their holders. Numbers are all-gathered, and
    /// other elements stay sharded.
    pub fn of_holders(self, holders: Vec<usize>, shapes: &Shapes) -> Result<Value> {
        let (Data::Num(tensor) | Data::Bool(tensor)) = &self.data else {
            return Ok(Value::new(self.axes, Data::sharded(self.data, holders, shapes)));
        };
        let Some(group) = shapes.ranks() else {
            return Ok(self);
        };

        let held = (0i64..).zip(&holders).filter(|(_, holder)| **holder == group.group_rank());
        let held = Tensor::f_from_slice(&Vec::from_iter(held.map(|(position, _)| position)))?;
        let local = tensor.f_reshape(-1)?.f_index_select(0, &held)?.f_to_kind(Kind::Double)?;
        let gathered = all_gather_items(group, &holders, &local)?.f_reshape(tensor.size())?;
        Ok(match self.data {
            Data::Bool(_) => Value::bool(self.axes, &gathered),
            _ => Value::num(self.axes, &gathered),
        })
    }

    /// Moves a per-token value from the sharding `before` to the sharding `after`. The items of `routes` are responses,
    /// and each token has `leading` elements.
    pub fn moved_tokens(&self, routes: &Routes, leading: usize, [before, after]: [&Ragged; 2]) -> Result<Value> {
        if !matches!(self.data, Data::Num(_) | Data::Bool(_)) {
            return self.moved_items(routes, leading, [before, after]);
        }

        let mut sizes = self.tensor()?.size();
        let by_token = self.tensor()?.f_reshape([leading as i64, before.tokens() as i64])?.f_transpose(0, 1)?;
        let rows = routes.rows(&by_token, |row| before.offsets[row], |row| before.length(row))?;
        sizes.splice(sizes.len() - 1.., [after.tokens() as i64]);
        let moved = rows.f_transpose(0, 1)?.f_reshape(sizes)?;
        Ok(match self.data {
            Data::Bool(_) => Value::bool(self.axes.clone(), &moved),
            _ => Value::num(self.axes.clone(), &moved),
        })
    }

    fn moved_items(&self, routes: &Routes, leading: usize, [before, after]: [&Ragged; 2]) -> Result<Value> {
        let elements = |ragged: &Ragged, row: usize| {
            let start = ragged.offsets[row];
            let end = ragged.offsets[row + 1];
            let tokens = ragged.tokens();
            (0..leading).flat_map(move |lead| lead * tokens + start..lead * tokens + end)
        };

        let rows =
            routes.items(|row| Vec::from_iter(elements(before, row).map(|position| self.data.item(position))))?;
        let items = rows.into_iter().flat_map(|(row, items)| elements(after, row).zip(items));
        Ok(Value::new(self.axes.clone(), self.data.with_items(leading * after.tokens(), items)))
    }
}
