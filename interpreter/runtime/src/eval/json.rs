//! Nested JSON lists to values over named axes, and back.

use std::collections::HashMap;
use std::sync::Arc;

use rlhf_data::conversation;
use rlhf_graph::{AxisId, AxisSize, Elem, Graph, Type, ValueId};
use rlhf_text::row::Scalar;
use serde_json::{Map, Number, Value as Json};

use crate::expr::Env;
use crate::fault::{Fault, Result};
use crate::value::{Data, Shapes, Value, dims, numel, ragged_of, storage, to_bools, to_f64s};

/// Values and the lengths of their axes. Lists of one axis must have one length in all inputs; along a
/// ragged axis each row has its own, the same in all inputs.
pub fn read(graph: &Graph, inputs: &[(ValueId, Json)]) -> Result<Env> {
    let mut lengths = AxisLengths { graph, dense: HashMap::new(), ragged: HashMap::new() };
    for (id, json) in inputs {
        let input = graph.value(*id);
        lengths.measure(&input.name, json, &input.ty.axes, &mut Vec::new())?;
    }
    let mut env = Env { shapes: lengths.shapes(), iteration: 1.0, iterations: 1.0, ..Env::default() };
    for (id, json) in inputs {
        let input = graph.value(*id);
        let value = value(&input.name, json, &input.ty, &env.shapes)?;
        env.values.insert(*id, value);
    }
    Ok(env)
}

/// Nested lists over the value's axes.
pub fn write(value: &Value, elem: Elem, shapes: &Shapes) -> Result<Json> {
    let items: Vec<Json> = match &value.data {
        Data::Num(t) => to_f64s(t)?.into_iter().map(|x| number(x, elem)).collect(),
        Data::Bool(t) => to_bools(t)?.into_iter().map(Json::Bool).collect(),
        Data::Text(v) => v.iter().map(|t| serde_json::json!(t.as_deref())).collect(),
        Data::Chat(v) => v.iter().map(|c| serde_json::json!(c)).collect(),
        Data::Json(v) => v.iter().map(|x| Json::clone(x)).collect(),
        Data::Sharded(_) => return write(&value.clone().gathered(shapes)?, elem, shapes),
    };
    let index = StorageIndex::new(&value.axes, shapes)?;
    index.nest(&items, &mut Vec::new())
}

fn number(x: f64, elem: Elem) -> Json {
    if x.is_nan() {
        Json::Null
    } else if x.is_infinite() {
        Json::from(if x > 0.0 { "inf" } else { "-inf" })
    } else if elem == Elem::Int && x.fract() == 0.0 && x.abs() < 9e15 {
        Json::from(x as i64)
    } else {
        Number::from_f64(x).map_or(Json::Null, Json::Number)
    }
}

/// Axis lengths found so far, each with the name of the input that had it first.
struct AxisLengths<'g> {
    graph: &'g Graph,
    dense: HashMap<AxisId, (usize, String)>,
    ragged: HashMap<AxisId, (Vec<Option<usize>>, String)>,
}

impl AxisLengths<'_> {
    fn measure(&mut self, name: &str, json: &Json, axes: &[AxisId], at: &mut Vec<(AxisId, usize)>) -> Result<()> {
        let Some(axis) = axes.get(at.len()).copied() else {
            return Ok(());
        };
        let place = path(name, at.iter().map(|(_, i)| *i));
        let Json::Array(items) = json else {
            return Err(Fault::new(format!(
                "`{place}` is {}; expected a list along `{}`",
                describe(json),
                self.graph.axis(axis).name
            )));
        };
        self.note(name, &place, axis, items.len(), at)?;
        for (i, item) in items.iter().enumerate() {
            at.push((axis, i));
            self.measure(name, item, axes, at)?;
            at.pop();
        }
        Ok(())
    }

    fn note(&mut self, name: &str, place: &str, axis: AxisId, found: usize, at: &[(AxisId, usize)]) -> Result<()> {
        let info = self.graph.axis(axis);
        let (expected, first) = if let AxisSize::Ragged(_) = info.size {
            let mut row = 0;
            let mut rows = 1;
            for parent in &info.parents {
                let length = self.dense.get(parent).map_or(0, |(n, _)| *n);
                let i = at.iter().find(|(a, _)| a == parent).map_or(0, |(_, i)| *i);
                row = row * length + i;
                rows *= length;
            }
            let (lengths, first) = self.ragged.entry(axis).or_insert_with(|| (vec![None; rows], name.to_string()));
            match lengths.get_mut(row) {
                Some(slot) => (*slot.get_or_insert(found), first),
                None => (found, first),
            }
        } else {
            let (length, first) = self.dense.entry(axis).or_insert_with(|| (found, name.to_string()));
            (*length, first)
        };
        if expected == found {
            return Ok(());
        }
        let there = if first == name { "the list before" } else { first.as_str() };
        Err(Fault::new(format!("`{place}` has {found} elements along `{}`; `{there}` has {expected}", info.name))
            .help("only the rows of a ragged axis may differ in length"))
    }

    fn shapes(&self) -> Shapes {
        let mut shapes = Shapes::fixed(self.graph);
        for (axis, (n, _)) in &self.dense {
            shapes.set(*axis, *n);
        }
        for (axis, (lengths, _)) in &self.ragged {
            let mut offsets = vec![0];
            for n in lengths {
                offsets.push(offsets[offsets.len() - 1] + n.unwrap_or(0));
            }
            shapes.set_ragged(*axis, self.graph.axis(*axis).parents.clone(), offsets);
        }
        // Without any rows, no list along the ragged axis was met.
        for (i, axis) in self.graph.axes.iter().enumerate() {
            let id = AxisId(i as u32);
            let empty = axis.parents.iter().any(|p| self.dense.get(p).is_some_and(|(n, _)| *n == 0));
            if matches!(axis.size, AxisSize::Ragged(_)) && empty && !shapes.contains(id) {
                shapes.set_ragged(id, axis.parents.clone(), vec![0]);
            }
        }
        shapes
    }
}

/// Maps coordinates over a value's axes to positions in its storage.
struct StorageIndex<'s> {
    axes: &'s [AxisId],
    shapes: &'s Shapes,
    own: Vec<AxisId>,
    sizes: Vec<i64>,
}

impl<'s> StorageIndex<'s> {
    fn new(axes: &'s [AxisId], shapes: &'s Shapes) -> Result<Self> {
        Ok(StorageIndex { axes, shapes, own: dims(axes, shapes), sizes: storage(axes, shapes)? })
    }

    fn coordinate(&self, axis: &AxisId, at: &[usize]) -> usize {
        let k = self.axes.iter().position(|a| a == axis);
        k.and_then(|k| at.get(k)).copied().unwrap_or(0)
    }

    /// The row of the ragged axis that the outer coordinates name.
    fn row(&self, parents: &[AxisId], at: &[usize]) -> Result<usize> {
        let mut row = 0;
        for parent in parents {
            row = row * self.shapes.length(*parent)? + self.coordinate(parent, at);
        }
        Ok(row)
    }

    /// The length of the list at the outer coordinates.
    fn length(&self, at: &[usize]) -> Result<usize> {
        let axis = self.axes[at.len()];
        match self.shapes.ragged(axis) {
            None => self.shapes.length(axis),
            Some(ragged) => {
                let row = self.row(&ragged.parents, at)?;
                Ok(ragged.offsets[row + 1] - ragged.offsets[row])
            }
        }
    }

    fn position(&self, at: &[usize]) -> Result<usize> {
        let mut position = 0;
        for (axis, size) in self.own.iter().zip(&self.sizes) {
            position = position * *size as usize + self.coordinate(axis, at);
        }
        if let Some((axis, ragged)) = ragged_of(self.axes, self.shapes) {
            let row = self.row(&ragged.parents, at)?;
            let token = ragged.offsets[row] + self.coordinate(&axis, at);
            position = position * ragged.tokens() + token;
        }
        Ok(position)
    }

    fn nest(&self, items: &[Json], at: &mut Vec<usize>) -> Result<Json> {
        if at.len() == self.axes.len() {
            return Ok(items[self.position(at)?].clone());
        }
        let mut list = Vec::new();
        for i in 0..self.length(at)? {
            at.push(i);
            list.push(self.nest(items, at)?);
            at.pop();
        }
        Ok(Json::Array(list))
    }

    /// Leaves in storage order.
    fn leaves<'j>(
        &self,
        json: &'j Json,
        at: &mut Vec<usize>,
        out: &mut [Option<(&'j Json, Vec<usize>)>],
    ) -> Result<()> {
        if at.len() == self.axes.len() {
            out[self.position(at)?] = Some((json, at.clone()));
            return Ok(());
        }
        for (i, item) in json.as_array().into_iter().flatten().enumerate() {
            at.push(i);
            self.leaves(item, at, out)?;
            at.pop();
        }
        Ok(())
    }
}

fn value(name: &str, json: &Json, ty: &Type, shapes: &Shapes) -> Result<Value> {
    let mut leaves = vec![None; numel(&ty.axes, shapes)?];
    StorageIndex::new(&ty.axes, shapes)?.leaves(json, &mut Vec::new(), &mut leaves)?;
    let expected = match ty.elem {
        Elem::Float | Elem::Int => "a number",
        Elem::Bool => "true or false",
        Elem::Text => "text",
        Elem::Chat => "a list of {role, content}",
        other => other.name(),
    };
    let mut scalars = vec![];
    for leaf in leaves {
        let (json, at) = leaf.ok_or_else(|| Fault::new(format!("`{name}` lacks elements")))?;
        scalars.push(scalar(json, ty.elem).ok_or_else(|| {
            let (place, found) = (path(name, at.into_iter()), describe(json));
            Fault::new(format!("`{place}` is {found}; expected {expected}"))
        })?);
    }
    Value::from_scalars(ty.axes.clone(), ty.elem, scalars, shapes)
}

/// Reads one element; none if it is not of type `elem`.
fn scalar(json: &Json, elem: Elem) -> Option<Scalar> {
    let fits = match (elem, json) {
        (Elem::Float | Elem::Int, Json::Null) => return Some(Scalar::Num(f64::NAN)),
        (Elem::Float | Elem::Int, Json::String(text)) if matches!(&**text, "inf" | "-inf") => {
            return text.parse().ok().map(Scalar::Num);
        }
        (Elem::Float | Elem::Int, _) => return json.as_f64().map(Scalar::Num),
        (Elem::Bool, _) => return json.as_bool().map(Scalar::Bool),
        (Elem::Text, Json::Null) => return Some(Scalar::Text(None)),
        (Elem::Text, _) => return Some(Scalar::Text(Some(json.as_str()?.into()))),
        (Elem::Chat, _) => return conversation(json, &Map::new()).ok().map(Scalar::Chat),
        (Elem::TextList, _) => json.as_array()?.iter().all(Json::is_string),
        (Elem::IntList, _) => json.as_array()?.iter().all(Json::is_i64),
        (Elem::FloatList, _) => json.as_array()?.iter().all(Json::is_number),
        (Elem::Json, _) => true,
        (Elem::Image | Elem::ImageList, _) => false,
    };
    fits.then(|| Scalar::Json(Arc::new(json.clone())))
}

fn path(name: &str, at: impl Iterator<Item = usize>) -> String {
    at.fold(name.to_string(), |p, i| format!("{p}[{i}]"))
}

fn describe(json: &Json) -> String {
    match json {
        Json::Null => "null".into(),
        Json::Bool(b) => b.to_string(),
        Json::Number(n) => format!("the number {n}"),
        Json::String(_) => "text".into(),
        Json::Array(items) => format!("a list of {}", items.len()),
        Json::Object(_) => "an object".into(),
    }
}
