//! The collectives by which sharded values move: all-to-all along [`Routes`], and all-gather.
//!
//! Every member of a group enumerates the same moves, so sizes that follow from lengths are never sent.

use std::ops::Range;

use rlhf_comm::Group;
use rlhf_image::reference;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tch::{Device, Tensor};

use crate::fault::{Fault, Result, unwind_if_lost};
use crate::sizes::SIZES;

/// The transfer of an item, such as a response, from one member of a group to another or to itself.
#[derive(Clone, Copy, Debug)]
pub struct Move {
    pub item: usize,
    pub from: usize,
    pub to: usize,
}

/// The moves that concern this member. Its methods are collective over the group.
pub struct Routes<'g> {
    group: &'g dyn Group,
    /// The items that stay here.
    pub kept: Vec<usize>,
    /// The items sent to and received from each other member.
    sent: Vec<Vec<usize>>,
    received: Vec<Vec<usize>>,
    /// Whether no item leaves any member, so that there is no collective.
    is_local: bool,
}

impl<'g> Routes<'g> {
    /// `moves` are those of all members, by ascending item. An item may go to several.
    pub fn new(group: &'g dyn Group, moves: impl Iterator<Item = Move>) -> Routes<'g> {
        let rank = group.group_rank();
        let per_member = vec![vec![]; group.members().len()];
        let mut routes = Routes { group, kept: vec![], sent: per_member.clone(), received: per_member, is_local: true };

        for Move { item, from, to } in moves {
            routes.is_local &= from == to;
            match (from == rank, to == rank) {
                (true, true) => routes.kept.push(item),
                (true, false) => routes.sent[to].push(item),
                (false, true) => routes.received[from].push(item),
                (false, false) => {}
            }
        }
        routes
    }

    /// The items that each other member sends here, in the order of the members.
    pub fn received(&self) -> impl Iterator<Item = &[usize]> {
        self.received.iter().map(Vec::as_slice)
    }

    /// Sends each member a vector that `pack` makes of its items, with `size` elements. Returns one for each list of
    /// [`Routes::received`].
    pub fn vectors(
        &self,
        pack: impl Fn(&[usize]) -> Result<Tensor>,
        size: impl Fn(&[usize]) -> usize,
    ) -> Result<Vec<Tensor>> {
        let parts = self.sent.iter().map(|items| pack(items));
        let sizes = self.received().map(|items| size(items) as i64);
        self.exchange(&parts.collect::<Result<Vec<_>>>()?, &sizes.collect::<Vec<_>>())
    }

    /// Moves items as JSON. Returns those that are here afterwards, kept ones included, in no order.
    pub fn items<T: Serialize + DeserializeOwned>(&self, item_at: impl Fn(usize) -> T) -> Result<Vec<(usize, T)>> {
        let mut held = Vec::from_iter(self.kept.iter().map(|item| (*item, item_at(*item))));
        if self.is_local {
            return Ok(held);
        }

        let pack = |items: &Vec<usize>| pack_json(&Vec::from_iter(items.iter().map(|i| item_at(*i))));
        let parts = self.sent.iter().map(pack).collect::<Result<Vec<_>>>()?;

        // A receiver cannot derive the size of JSON, so the sizes are exchanged first.
        let sent = vector(parts.iter().map(|part| part.numel() as i64));
        let sizes = sent.zeros_like();
        let ones = vec![1; parts.len()];
        unwind_if_lost(self.group.all_to_all(&sent, &ones, &sizes, &ones));

        let words = self.exchange(&parts, &Vec::<i64>::try_from(sizes)?)?;
        for (items, words) in self.received().zip(words) {
            held.extend(items.iter().copied().zip(unpack_json(&words)?));
        }
        Ok(held)
    }

    /// Moves rows of a vector or a matrix, on its device. An item has `length` rows, which begin at `start` in its holder's `local`.
    /// Returns the rows of the items that are here afterwards, by ascending item.
    pub fn rows(
        &self,
        local: &Tensor,
        start: impl Fn(usize) -> usize,
        length: impl Fn(usize) -> usize,
    ) -> Result<Tensor> {
        let source_rows = |item: &usize| start(*item)..start(*item) + length(*item);
        let extend_contiguous =
            |end: usize, rows: Range<usize>| (rows.is_empty() || rows.start == end).then_some(end + rows.len());
        // If all rows stay here and in their order, nothing is copied.
        if self.is_local
            && self.kept.iter().map(source_rows).try_fold(0, extend_contiguous) == Some(local.size()[0] as usize)
        {
            return Ok(local.shallow_clone());
        }

        let kept = row_index(self.kept.iter().map(source_rows), local.device());
        if self.is_local {
            return Ok(local.f_index_select(0, &kept)?);
        }

        let arriving = || self.kept.iter().chain(self.received.iter().flatten());
        let (ranges, total) = in_item_order(&Vec::from_iter(arriving().copied()), &length);
        let (kept_targets, received_targets) = ranges.split_at(self.kept.len());
        let [kept_targets, received_targets] =
            [kept_targets, received_targets].map(|ranges| row_index(ranges.iter().cloned(), local.device()));

        let sent = row_index(self.sent.iter().flatten().map(source_rows), local.device());
        let count = |items: &Vec<usize>| items.iter().map(|item| length(*item) as i64).sum();
        let [send_rows, receive_rows] =
            [&self.sent, &self.received].map(|by_member| Vec::from_iter(by_member.iter().map(count)));

        let mut shape = local.size();
        shape[0] = total as i64;
        let result = Tensor::f_empty(&shape, (local.kind(), local.device()))?;

        // Hidden states move in slices of columns, which bounds the buffers.
        let slices = |rows: &Tensor| match rows.dim() {
            1 => vec![rows.shallow_clone()],
            _ => rows.split(SIZES.moved_columns, 1),
        };
        for (local, mut result) in slices(local).iter().zip(slices(&result)) {
            let _ = result.f_index_copy_(0, &kept_targets, &local.f_index_select(0, &kept)?)?;
            let received = self.all_to_all(&local.f_index_select(0, &sent)?, &send_rows, &receive_rows)?;
            let _ = result.f_index_copy_(0, &received_targets, &received)?;
        }
        Ok(result)
    }

    /// Sends each member its part, and returns parts of these `sizes`.
    fn exchange(&self, parts: &[Tensor], sizes: &[i64]) -> Result<Vec<Tensor>> {
        let rows = Vec::from_iter(parts.iter().map(|part| part.size()[0]));
        let received = self.all_to_all(&Tensor::f_cat(parts, 0)?, &rows, sizes)?;
        Ok(received.f_split_with_sizes(sizes, 0)?)
    }

    fn all_to_all(&self, send: &Tensor, send_rows: &[i64], receive_rows: &[i64]) -> Result<Tensor> {
        let mut shape = send.size();
        shape[0] = receive_rows.iter().sum();
        let receive = Tensor::f_empty(shape, (send.kind(), send.device()))?;
        if !self.is_local {
            unwind_if_lost(self.group.all_to_all(send, send_rows, &receive, receive_rows));
        }
        Ok(receive)
    }
}

/// Lays out `items` one after another in ascending order. Returns the range of rows of each, in the order given, and
/// the total number of rows.
fn in_item_order(items: &[usize], length: impl Fn(usize) -> usize) -> (Vec<Range<usize>>, usize) {
    let mut order = Vec::from_iter(0..items.len());
    order.sort_unstable_by_key(|index| items[*index]);

    let mut ranges = vec![0..0; items.len()];
    let mut end = 0;
    for index in order {
        ranges[index] = end..end + length(items[index]);
        end = ranges[index].end;
    }
    (ranges, end)
}

/// All rows of some ranges, as an index on a device.
pub fn row_index(ranges: impl Iterator<Item = Range<usize>>, device: Device) -> Tensor {
    vector(ranges.flatten().map(|row| row as i64)).to_device(device)
}

fn vector(numbers: impl Iterator<Item = i64>) -> Tensor {
    Tensor::from_slice(&numbers.collect::<Vec<_>>())
}

/// All-gathers a tensor with one row per item, `[items, …]`. `holders[i]` is the member that has item `i`. Each member
/// passes the rows of its own items as `local`, by ascending item.
pub fn all_gather_items(group: &dyn Group, holders: &[usize], local: &Tensor) -> Result<Tensor> {
    let mut counts = vec![0i64; group.members().len()];
    if counts.len() == 1 || holders.is_empty() {
        return Ok(local.shallow_clone());
    }
    holders.iter().for_each(|holder| counts[*holder] += 1);
    let max_count = counts.iter().copied().max().unwrap_or(0);

    // Parts are padded to one size by repeating their rows.
    let mut shape = local.size();
    let local_count = shape[0];
    shape[0] = max_count;
    let part = match local_count {
        0 => Tensor::f_zeros(&shape, (local.kind(), Device::Cpu))?,
        held => local.f_index_select(0, &vector((0..max_count).map(|row| row % held)))?,
    };
    shape[0] *= counts.len() as i64;
    let gathered = Tensor::f_empty(shape, (local.kind(), Device::Cpu))?;
    unwind_if_lost(group.all_gather(&part, &gathered));

    // Back to the order of the items: `counts` now has the rows taken from each holder so far.
    counts.fill(0);
    let row = |holder: &usize| {
        counts[*holder] += 1;
        *holder as i64 * max_count + counts[*holder] - 1
    };
    Ok(gathered.f_index_select(0, &vector(holders.iter().map(row)))?)
}

/// Gathers the values of all members on the member `to`, in the order of the members. The others get none.
pub fn gather_json<T: Clone + Serialize + DeserializeOwned>(
    group: &dyn Group,
    local: Vec<T>,
    to: usize,
) -> Result<Vec<T>> {
    let moves = (0..group.members().len()).map(|from| Move { item: from, from, to });
    let mut by_member = Routes::new(group, moves).items(|_| local.clone())?;
    by_member.sort_by_key(|(member, _)| *member);
    Ok(by_member.into_iter().flat_map(|(_, values)| values).collect())
}

/// Serializes values as JSON, eight bytes to an i64, with the images that they refer to. Such tensors can be concatenated.
pub fn pack_json<T: Serialize>(values: &[T]) -> Result<Tensor> {
    let text: serde_json::Result<String> = values.iter().map(serde_json::to_string).collect();
    let text = text.map_err(|error| Fault::internal(format!("exchange of values: {error}")))?;
    let mut bytes = reference::with_bytes(&text)?.into_owned().into_bytes();
    drop(text);

    bytes.resize(bytes.len().next_multiple_of(8), b' ');
    let words = bytes.as_chunks().0.iter().copied().map(i64::from_le_bytes);
    Ok(Tensor::f_from_slice(&words.collect::<Vec<_>>())?)
}

/// Reads the output of [`pack_json`].
pub fn unpack_json<T: DeserializeOwned>(words: &Tensor) -> Result<Vec<T>> {
    let bytes: Vec<u8> = Vec::<i64>::try_from(words)?.into_iter().flat_map(i64::to_le_bytes).collect();
    let text = reference::without_bytes(
        std::str::from_utf8(&bytes).map_err(|error| Fault::internal(format!("exchange of values: {error}")))?,
    );
    let values = serde_json::Deserializer::from_str(&text).into_iter();
    values.map(|value| value.map_err(|error| Fault::internal(format!("exchange of values: {error}")))).collect()
}
