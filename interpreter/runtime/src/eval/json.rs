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
        Data::Num(tensor) => to_f64s(tensor)?.into_iter().map(|x| number(x, elem)).collect(),
        Data::Bool(tensor) => to_bools(tensor)?.into_iter().map(Json::Bool).collect(),
        Data::Text(elements) => elements.iter().map(|item| serde_json::json!(item.as_deref())).collect(),
        Data::Chat(elements) => elements.iter().map(|chat| serde_json::json!(chat)).collect(),
        Data::Json(elements) => elements.iter().map(|x| Json::clone(x)).collect(),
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
    /// A ragged axis has one length per row; none until a list for that row has been seen.
    ragged: HashMap<AxisId, (Vec<Option<usize>>, String)>,
}

impl AxisLengths<'_> {
    /// Records the length of the list `json`, and recursively of the lists in it. `coordinates` says where `json`
    /// stands in the input `name`.
    fn measure(
        &mut self,
        name: &str,
        json: &Json,
        axes: &[AxisId],
        coordinates: &mut Vec<(AxisId, usize)>,
    ) -> Result<()> {
        let Some(axis) = axes.get(coordinates.len()).copied() else {
            return Ok(());
        };
        let location = path(name, coordinates.iter().map(|(_, i)| *i));
        let Json::Array(items) = json else {
            return Err(Fault::new(format!(
                "`{location}` is {}; expected a list along `{}`",
                describe(json),
                self.graph.axis(axis).name
            )));
        };

        self.record_length(name, &location, axis, items.len(), coordinates)?;
        for (i, item) in items.iter().enumerate() {
            coordinates.push((axis, i));
            self.measure(name, item, axes, coordinates)?;
            coordinates.pop();
        }
        Ok(())
    }

    /// Records the length of one list, and fails if an earlier list has given the axis another length.
    fn record_length(
        &mut self,
        name: &str,
        location: &str,
        axis: AxisId,
        actual: usize,
        coordinates: &[(AxisId, usize)],
    ) -> Result<()> {
        let info = self.graph.axis(axis);
        let (expected, first_input) = if let AxisSize::Ragged(_) = info.size {
            let mut row = 0;
            // `row` becomes the row-major index over the parent axes, and `rows` the product of their lengths.
            let mut rows = 1;
            for parent in &info.parents {
                let length = self.dense.get(parent).map_or(0, |(n, _)| *n);
                let i = coordinates.iter().find(|(a, _)| a == parent).map_or(0, |(_, i)| *i);
                row = row * length + i;
                rows *= length;
            }
            let (lengths, first_input) =
                self.ragged.entry(axis).or_insert_with(|| (vec![None; rows], name.to_string()));
            match lengths.get_mut(row) {
                Some(slot) => (*slot.get_or_insert(actual), first_input),
                None => (actual, first_input),
            }
        } else {
            let (length, first_input) = self.dense.entry(axis).or_insert_with(|| (actual, name.to_string()));
            (*length, first_input)
        };
        if expected == actual {
            return Ok(());
        }

        let other = if first_input == name { "the list before" } else { first_input.as_str() };
        Err(Fault::new(format!("`{location}` has {actual} elements along `{}`; `{other}` has {expected}", info.name))
            .help("only the rows of a ragged axis may differ in length"))
    }

    fn shapes(&self) -> Shapes {
        let mut shapes = Shapes::fixed(self.graph);
        for (axis, (length, _)) in &self.dense {
            shapes.set(*axis, *length);
        }
        for (axis, (lengths, _)) in &self.ragged {
            let mut offsets = vec![0];
            for length in lengths {
                offsets.push(offsets[offsets.len() - 1] + length.unwrap_or(0));
            }
            shapes.set_ragged(*axis, self.graph.axis(*axis).parents.clone(), offsets);
        }

        // Without any rows, no list along the ragged axis was met.
        for (i, axis) in self.graph.axes.iter().enumerate() {
            let id = AxisId(i as u32);
            let has_no_rows =
                axis.parents.iter().any(|parent| self.dense.get(parent).is_some_and(|(length, _)| *length == 0));
            if matches!(axis.size, AxisSize::Ragged(_)) && has_no_rows && !shapes.contains(id) {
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
    dims: Vec<AxisId>,
    sizes: Vec<i64>,
}

impl<'s> StorageIndex<'s> {
    fn new(axes: &'s [AxisId], shapes: &'s Shapes) -> Result<Self> {
        Ok(StorageIndex { axes, shapes, dims: dims(axes, shapes), sizes: storage(axes, shapes)? })
    }

    fn coordinate(&self, axis: &AxisId, coordinates: &[usize]) -> usize {
        let k = self.axes.iter().position(|a| a == axis);
        k.and_then(|k| coordinates.get(k)).copied().unwrap_or(0)
    }

    /// The row of the ragged axis that the outer coordinates name.
    fn row(&self, parents: &[AxisId], coordinates: &[usize]) -> Result<usize> {
        let mut row = 0;
        for parent in parents {
            row = row * self.shapes.length(*parent)? + self.coordinate(parent, coordinates);
        }
        Ok(row)
    }

    /// The length of the list at the outer coordinates.
    fn length(&self, coordinates: &[usize]) -> Result<usize> {
        let axis = self.axes[coordinates.len()];
        match self.shapes.ragged(axis) {
            None => self.shapes.length(axis),
            Some(ragged) => {
                let row = self.row(&ragged.parents, coordinates)?;
                Ok(ragged.offsets[row + 1] - ragged.offsets[row])
            }
        }
    }

    fn position(&self, coordinates: &[usize]) -> Result<usize> {
        let mut position = 0;
        for (axis, size) in self.dims.iter().zip(&self.sizes) {
            position = position * *size as usize + self.coordinate(axis, coordinates);
        }
        if let Some((axis, ragged)) = ragged_of(self.axes, self.shapes) {
            let row = self.row(&ragged.parents, coordinates)?;
            let token = ragged.offsets[row] + self.coordinate(&axis, coordinates);
            position = position * ragged.tokens() + token;
        }
        Ok(position)
    }

    /// Builds the nested lists below `coordinates` from `items`, which are in storage order.
    fn nest(&self, items: &[Json], coordinates: &mut Vec<usize>) -> Result<Json> {
        if coordinates.len() == self.axes.len() {
            return Ok(items[self.position(coordinates)?].clone());
        }
        let mut list = Vec::new();
        for i in 0..self.length(coordinates)? {
            coordinates.push(i);
            list.push(self.nest(items, coordinates)?);
            coordinates.pop();
        }
        Ok(Json::Array(list))
    }

    /// Writes each leaf, with its coordinates, to its storage position in `out`.
    fn collect_leaves<'j>(
        &self,
        json: &'j Json,
        coordinates: &mut Vec<usize>,
        out: &mut [Option<(&'j Json, Vec<usize>)>],
    ) -> Result<()> {
        if coordinates.len() == self.axes.len() {
            out[self.position(coordinates)?] = Some((json, coordinates.clone()));
            return Ok(());
        }
        for (i, item) in json.as_array().into_iter().flatten().enumerate() {
            coordinates.push(i);
            self.collect_leaves(item, coordinates, out)?;
            coordinates.pop();
        }
        Ok(())
    }
}

fn value(name: &str, json: &Json, ty: &Type, shapes: &Shapes) -> Result<Value> {
    let mut leaves = vec![None; numel(&ty.axes, shapes)?];
    StorageIndex::new(&ty.axes, shapes)?.collect_leaves(json, &mut Vec::new(), &mut leaves)?;

    let expected = match ty.elem {
        Elem::Float | Elem::Int => "a number",
        Elem::Bool => "true or false",
        Elem::Text => "text",
        Elem::Chat => "a list of {role, content}",
        other => other.name(),
    };

    let mut scalars = vec![];
    for leaf in leaves {
        let (json, coordinates) = leaf.ok_or_else(|| Fault::new(format!("`{name}` lacks elements")))?;
        scalars.push(scalar(json, ty.elem).ok_or_else(|| {
            let location = path(name, coordinates.into_iter());
            let actual = describe(json);
            Fault::new(format!("`{location}` is {actual}; expected {expected}"))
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

fn path(name: &str, coordinates: impl Iterator<Item = usize>) -> String {
    coordinates.fold(name.to_string(), |p, i| format!("{p}[{i}]"))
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
