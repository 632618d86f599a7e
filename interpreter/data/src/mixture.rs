//! The joined rows of a mixture's tasks. Each row is still read from the table of its own task.

use std::ops::Range;
use std::sync::Arc;

use rlhf_base::Result;
use rlhf_graph::{Elem, Graph, Mixture};
use rlhf_text::Conversation;
use rlhf_text::row::Scalar;
use serde_json::Value as Json;
use twox_hash::XxHash64;

use crate::{Account, ColumnNames, RowSources, Table};

/// The rows of one task in a joined table.
#[derive(Clone, Debug)]
pub(crate) struct TaskRows {
    name: Arc<str>,
    /// Its rows and its columns in the joined table.
    rows: Range<usize>,
    columns: Range<usize>,
    table: Table,
}

impl Table {
    /// Joins the training rows of a mixture's tasks. `tables` has the table of each dataset of the graph.
    pub fn joined(graph: &Graph, mixture: &Mixture, tables: &[Table]) -> Table {
        let mut tasks: Vec<TaskRows> = vec![];
        for task in &mixture.tasks {
            let own = &tables[task.rows.0 as usize];
            let table = if task.is_watched() { own.without_rows() } else { own.clone() };
            let first = tasks.last().map_or(0, |earlier| earlier.rows.end);
            let rows = first..first + table.rows();
            tasks.push(TaskRows { name: task.name.as_str().into(), rows, columns: task.columns.clone(), table });
        }

        let identities =
            Arc::new(joined_identities(tasks.iter().map(|task| (&*task.name, &task.table.identities[..]))));
        Table {
            data: graph.data[mixture.data.0 as usize].clone(),
            parts: tasks.iter().flat_map(|task| task.table.parts.clone()).collect(),
            names: ColumnNames::default(),
            account: Account::default(),
            digests: identities.clone(),
            identities,
            sources: RowSources::of_tasks(tasks.iter().map(|task| (&*task.name, task.rows.len()))),
            split: None,
            tasks,
        }
    }

    fn without_rows(&self) -> Table {
        Table { parts: vec![], digests: Arc::default(), identities: Arc::default(), ..self.clone() }
    }

    /// The rows of each task; empty unless this table joins several.
    pub fn task_rows(&self) -> Vec<Range<usize>> {
        self.tasks.iter().map(|task| task.rows.clone()).collect()
    }

    /// The table that has a row in its files, and the row's index there. That is this table, unless it joins several.
    pub fn origin_of(&self, row: usize) -> (&Table, usize) {
        self.task_of(row).map_or((self, row), |task| (&task.table, row - task.rows.start))
    }

    pub(crate) fn task_of(&self, row: usize) -> Option<&TaskRows> {
        self.tasks.iter().find(|task| task.rows.contains(&row))
    }
}

impl TaskRows {
    /// The cells of one of its rows in some `columns` of the `joined` table. Those of other tasks are blank.
    pub(crate) fn cells(&self, joined: &Table, columns: &[usize], row: usize) -> Result<Vec<Scalar>> {
        let own = columns.iter().filter(|column| self.columns.contains(column));
        let own = Vec::from_iter(own.map(|column| column - self.columns.start));
        let mut own = self.table.row_cells(&own, row - self.rows.start)?.into_iter();

        let cell = |column: &usize| match *column {
            Mixture::TASK_COLUMN => Some(Scalar::Text(Some(self.name.clone()))),
            column if self.columns.contains(&column) => own.next(),
            column => Some(blank(joined.data.columns.get(column)?.elem)),
        };
        Ok(columns.iter().filter_map(cell).collect())
    }
}

/// The identities of a mixture's rows, given the name of each task and the identities of its own rows. Equal rows of two tasks
/// are different rows.
pub fn joined_identities<'t>(tasks: impl Iterator<Item = (&'t str, &'t [u64])>) -> Vec<u64> {
    let of_task = |(name, identities): (&'t str, &'t [u64])| {
        let salt = XxHash64::oneshot(0, name.as_bytes());
        identities.iter().map(move |identity| identity.wrapping_add(salt))
    };
    tasks.flat_map(of_task).collect()
}

/// The cell of a row in another task's column. Expressions are evaluated on it, though nothing reads their results.
fn blank(elem: Elem) -> Scalar {
    match elem {
        Elem::Float | Elem::Int => Scalar::Num(0.0),
        Elem::Bool => Scalar::Bool(false),
        Elem::Text => Scalar::Text(Some("".into())),
        Elem::Chat => Scalar::Chat(Conversation::user("")),
        Elem::TextList | Elem::IntList | Elem::FloatList | Elem::ImageList => Scalar::Json(Json::Array(vec![]).into()),
        Elem::Json | Elem::Image => Scalar::Json(Json::Null.into()),
    }
}
