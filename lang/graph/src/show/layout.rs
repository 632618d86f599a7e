//! Layered graph layout: nodes are assigned to layers by longest path, with layers of edge labels in between.
//!
//! Every edge becomes a chain of cells, one per layer, of which one carries its label; every cell reserves its width on
//! its layer. So boxes and labels cannot overlap and no edge crosses a box.

/// The nodes and edges to lay out.
pub(super) struct LayoutInput {
    /// Width and height of every node.
    pub nodes: Vec<(f64, f64)>,
    /// Source, target, and width and height of the label. The source precedes the target in some topological order.
    pub edges: Vec<(usize, usize, f64, f64)>,
}

/// The computed layout; all positions are centres.
pub(super) struct Drawing {
    pub width: f64,
    pub height: f64,
    pub nodes: Vec<(f64, f64)>,
    /// The vertical segments of each edge, as x, top and bottom. The first one carries the label.
    pub edges: Vec<Vec<(f64, f64, f64)>>,
}

const CELL_GAP: f64 = 24.0;
/// Gap between two layers; all bends lie in it.
const LAYER_GAP: f64 = 22.0;
const MARGIN: f64 = 24.0;
/// Width of an unlabelled edge.
const EDGE_WIDTH: f64 = 10.0;
/// Iterations of ordering and of placement; enough for graphs this small.
const ROUNDS: usize = 24;

/// A node, or the part of an edge within one layer. `above` and `below` are the indices of the connected cells.
struct Cell {
    layer: usize,
    width: f64,
    height: f64,
    x: f64,
    above: Vec<usize>,
    below: Vec<usize>,
}

pub(super) fn layout(input: &LayoutInput) -> Drawing {
    // Nodes lie on the even layers, which leaves the odd ones for labels.
    let depths = depths(input);
    let mut cells: Vec<Cell> = input.nodes.iter().zip(&depths).map(|((w, h), depth)| cell(2 * depth, *w, *h)).collect();

    let mut chains: Vec<Vec<usize>> = vec![];
    for (from, to, w, h) in &input.edges {
        let top = 2 * depths[*from];
        let bottom = 2 * depths[*to];
        let mut chain = vec![];
        let mut above = *from;
        // The label sits on the layer below its source.
        for layer in top + 1..bottom {
            let (w, h) = if layer == top + 1 { (*w, *h) } else { (EDGE_WIDTH, 0.0) };
            let index = cells.len();
            cells.push(cell(layer, w, h));
            link(&mut cells, above, index);
            chain.push(index);
            above = index;
        }
        link(&mut cells, above, *to);
        chains.push(chain);
    }

    let mut layers = by_layer(&cells);
    reduce_crossings(&mut layers, &mut cells);
    assign_x_positions(&layers, &mut cells);

    // Shift the drawing so that its leftmost cell begins at the margin.
    let left = cells.iter().map(|c| c.x - c.width / 2.0).fold(f64::INFINITY, f64::min);
    let left = if left.is_finite() { left } else { 0.0 };
    cells.iter_mut().for_each(|c| c.x += MARGIN - left);

    let (bands, height) = bands(&layers, &cells);
    let centre = |i: usize| {
        let (top, bottom) = bands[cells[i].layer];
        (cells[i].x, (top + bottom) / 2.0)
    };
    let segment = |i: usize| {
        let (top, bottom) = bands[cells[i].layer];
        (cells[i].x, top, bottom)
    };
    Drawing {
        width: cells.iter().map(|c| c.x + c.width / 2.0).fold(0.0, f64::max) + MARGIN,
        height,
        nodes: (0..input.nodes.len()).map(centre).collect(),
        edges: chains.iter().map(|chain| chain.iter().map(|i| segment(*i)).collect()).collect(),
    }
}

fn cell(layer: usize, width: f64, height: f64) -> Cell {
    Cell { layer, width, height, x: 0.0, above: vec![], below: vec![] }
}

fn link(cells: &mut [Cell], above: usize, below: usize) {
    cells[above].below.push(below);
    cells[below].above.push(above);
}

/// The longest path from a source to each node. The graph is acyclic, so one relaxation round per node suffices.
fn depths(input: &LayoutInput) -> Vec<usize> {
    let mut depths = vec![0; input.nodes.len()];
    for _ in 0..input.nodes.len() {
        let before = depths.clone();
        for (from, to, ..) in &input.edges {
            depths[*to] = depths[*to].max(depths[*from] + 1);
        }
        if depths == before {
            break;
        }
    }
    depths
}

fn by_layer(cells: &[Cell]) -> Vec<Vec<usize>> {
    let count = cells.iter().map(|c| c.layer + 1).max().unwrap_or(0);
    let mut layers = vec![vec![]; count];
    for (i, c) in cells.iter().enumerate() {
        layers[c.layer].push(i);
    }
    layers
}

/// Reduces crossings by the barycentre heuristic, sweeping downwards and upwards.
fn reduce_crossings(layers: &mut [Vec<usize>], cells: &mut [Cell]) {
    let count = layers.len();
    for round in 0..ROUNDS {
        for (i, cell) in layers.iter().flat_map(|l| l.iter().enumerate()) {
            cells[*cell].x = i as f64;
        }

        let is_downward = round % 2 == 0;
        for step in 0..count {
            let layer = if is_downward { step } else { count - 1 - step };
            let barycentre = |i: usize| {
                let neighbours = if is_downward { &cells[i].above } else { &cells[i].below };
                match neighbours.len() {
                    0 => cells[i].x,
                    n => neighbours.iter().map(|j| cells[*j].x).sum::<f64>() / n as f64,
                }
            };

            let mut keyed: Vec<(f64, usize)> = layers[layer].iter().map(|i| (barycentre(*i), *i)).collect();
            keyed.sort_by(|a, b| a.0.total_cmp(&b.0));
            layers[layer] = keyed.into_iter().map(|(_, i)| i).collect();
            for (x, i) in layers[layer].iter().enumerate() {
                cells[*i].x = x as f64;
            }
        }
    }
}

/// Assigns x positions: each cell near the mean of its neighbours, in order and without overlap.
fn assign_x_positions(layers: &[Vec<usize>], cells: &mut [Cell]) {
    for layer in layers {
        let mut x = 0.0;
        for i in layer {
            cells[*i].x = x + cells[*i].width / 2.0;
            x += cells[*i].width + CELL_GAP;
        }
    }

    for round in 0..ROUNDS {
        let mut order: Vec<usize> = (0..layers.len()).collect();
        if round % 2 == 1 {
            order.reverse();
        }
        for layer in order {
            align_layer(&layers[layer], cells, round % 2 == 0);
        }
    }
}

/// Moves the cells of one layer towards their neighbours in the previous layer of the sweep.
fn align_layer(layer: &[usize], cells: &mut [Cell], down: bool) {
    let target: Vec<f64> = layer
        .iter()
        .map(|i| {
            let cell = &cells[*i];
            let (previous, next) = if down { (&cell.above, &cell.below) } else { (&cell.below, &cell.above) };
            let neighbours = if previous.is_empty() { next } else { previous };
            if neighbours.is_empty() {
                return cell.x;
            }
            neighbours.iter().map(|j| cells[*j].x).sum::<f64>() / neighbours.len() as f64
        })
        .collect();

    // Cells are pushed apart from the left and from the right; the mean of both results keeps the gaps.
    let min_distance = |a: usize, b: usize| (cells[a].width + cells[b].width) / 2.0 + CELL_GAP;
    let mut right = target.clone();
    for k in 1..layer.len() {
        right[k] = right[k].max(right[k - 1] + min_distance(layer[k - 1], layer[k]));
    }
    let mut left = target;
    for k in (1..layer.len()).rev() {
        left[k - 1] = left[k - 1].min(left[k] - min_distance(layer[k - 1], layer[k]));
    }

    for (k, i) in layer.iter().enumerate() {
        cells[*i].x = (left[k] + right[k]) / 2.0;
    }
}

/// Top and bottom of every layer, and the height of the whole.
fn bands(layers: &[Vec<usize>], cells: &[Cell]) -> (Vec<(f64, f64)>, f64) {
    let mut y = MARGIN;
    let mut bands = vec![];
    for layer in layers {
        let tallest = layer.iter().map(|i| cells[*i].height).fold(0.0, f64::max);
        bands.push((y, y + tallest));
        y += tallest + LAYER_GAP;
    }
    (bands, y - LAYER_GAP + MARGIN)
}
