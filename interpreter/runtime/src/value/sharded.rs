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
    /// `items` with a holder for each, if `shapes` has a group. Also in a group of one, so that all sections of a mesh agree
    /// on what is sharded.
    pub fn sharded(items: Data, holders: Vec<usize>, shapes: &Shapes) -> Data {
        match shapes.group() {
            Some(_) => Data::Sharded(Box::new(ShardedItems { items, holders })),
            None => items,
        }
    }

    fn item(&self, at: usize) -> Item {
        match self {
            Data::Text(texts) => Item::Text(texts[at].clone()),
            Data::Chat(chats) => Item::Chat(chats[at].exact()),
            Data::Json(jsons) => Item::Json(jsons[at].clone()),
            Data::Num(_) | Data::Bool(_) | Data::Sharded(_) => Item::Json(Arc::default()),
        }
    }

    /// `count` elements of this type: the given ones, and placeholders.
    fn with_items(&self, count: usize, items: impl IntoIterator<Item = (usize, Item)>) -> Data {
        let mut all = match self {
            Data::Text(_) => Data::Text(vec![None; count]),
            Data::Chat(_) => Data::Chat(vec![Conversation::user(""); count]),
            _ => Data::Json(vec![Arc::default(); count]),
        };
        for (at, item) in items {
            match (&mut all, item) {
                (Data::Text(texts), Item::Text(text)) => texts[at] = text,
                (Data::Chat(chats), Item::Chat(chat)) => chats[at] = chat.into(),
                (Data::Json(jsons), Item::Json(json)) => jsons[at] = json,
                _ => {}
            }
        }
        all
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
        let items = Routes::new(group, moves).items(|at| self.items.item(at))?;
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
            all => sharded.moved(group, |_| 0..all)?,
        };
        Ok(Value { data, ..self })
    }

    /// The result of an element-wise operation of which each element is right only on its holder. Numbers are all-gathered, and
    /// other elements stay sharded.
    pub fn of_holders(self, holders: Vec<usize>, shapes: &Shapes) -> Result<Value> {
        let (Data::Num(all) | Data::Bool(all)) = &self.data else {
            return Ok(Value::new(self.axes, Data::sharded(self.data, holders, shapes)));
        };
        let Some(group) = shapes.ranks() else {
            return Ok(self);
        };
        let own = (0i64..).zip(&holders).filter(|(_, holder)| **holder == group.group_rank());
        let own = Tensor::f_from_slice(&Vec::from_iter(own.map(|(at, _)| at)))?;
        let own = all.f_reshape(-1)?.f_index_select(0, &own)?.f_to_kind(Kind::Double)?;
        let found = all_gather_items(group, &holders, &own)?.f_reshape(all.size())?;
        Ok(match self.data {
            Data::Bool(_) => Value::bool(self.axes, &found),
            _ => Value::num(self.axes, &found),
        })
    }

    /// Moves a value whose last axis has the tokens of `before` along `routes`, whose items are its rows, to where `after` has them.
    /// It has `leading` elements for each token.
    pub fn moved_tokens(&self, routes: &Routes, leading: usize, [before, after]: [&Ragged; 2]) -> Result<Value> {
        if !matches!(self.data, Data::Num(_) | Data::Bool(_)) {
            return self.moved_items(routes, leading, [before, after]);
        }
        let mut sizes = self.tensor()?.size();
        let own = self.tensor()?.f_reshape([leading as i64, before.tokens() as i64])?.f_transpose(0, 1)?;
        let rows = routes.rows(&own, |row| before.offsets[row], |row| before.length(row))?;
        sizes.splice(sizes.len() - 1.., [after.tokens() as i64]);
        let moved = rows.f_transpose(0, 1)?.f_reshape(sizes)?;
        Ok(match self.data {
            Data::Bool(_) => Value::bool(self.axes.clone(), &moved),
            _ => Value::num(self.axes.clone(), &moved),
        })
    }

    fn moved_items(&self, routes: &Routes, leading: usize, [before, after]: [&Ragged; 2]) -> Result<Value> {
        let elements = |of: &Ragged, row: usize| {
            let (start, end, all) = (of.offsets[row], of.offsets[row + 1], of.tokens());
            (0..leading).flat_map(move |lead| lead * all + start..lead * all + end)
        };
        let rows = routes.items(|row| Vec::from_iter(elements(before, row).map(|at| self.data.item(at))))?;
        let items = rows.into_iter().flat_map(|(row, items)| elements(after, row).zip(items));
        Ok(Value::new(self.axes.clone(), self.data.with_items(leading * after.tokens(), items)))
    }
}
