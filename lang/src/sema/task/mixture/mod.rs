//! Mixtures: several tasks in one run, as with `task=sums,guess mix=2,1`. [`crate::graph::Mixture`] describes their graph.
//!
//! The compiler lowers one task at a time, with the code for a single task. While it does so, that task is *current*: it is
//! [`Sema::task`], and its own overrides, such as `sums.limit=8`, are visible without its name. Where the program reads something of
//! its task, each task is lowered in turn, and an `if` on the task of the row joins the results.

mod items;
mod params;
mod values;

use crate::graph::{name_in_mixture, name_in_task};
use crate::overrides::Override;
use crate::sema::Sema;
use crate::source::FileId;

use super::Task;
pub use items::{listed_tasks, task_name};

/// The state of lowering a mixture.
pub(crate) struct Mixing {
    members: Vec<Member>,
    /// The index of the current task.
    current: Option<usize>,
    /// All overrides of the run, while a task is current.
    overrides: Vec<Override>,
}

/// A task of the mixture.
struct Member {
    name: String,
    module: usize,
    /// Whether its share is 0, so that only its evaluations are lowered.
    is_watched: bool,
    /// The task's state. While the task is current, this has changed places with [`Sema::task`], which otherwise holds the state
    /// of the mixture as a whole.
    task: Task,
}

impl Sema<'_> {
    /// The name of the current task of a mixture.
    pub(crate) fn current_task(&self) -> Option<&str> {
        let mixing = self.mixing.as_ref()?;
        Some(&mixing.members[mixing.current?].name)
    }

    pub(crate) fn current_task_index(&self) -> Option<usize> {
        self.mixing.as_ref()?.current
    }

    /// Whether the current task has a share of 0.
    pub(crate) fn is_task_watched(&self) -> bool {
        self.mixing.as_ref().is_some_and(|mixing| mixing.current.is_some_and(|index| mixing.members[index].is_watched))
    }

    /// Whether the run has a mixture, and none of its tasks is current.
    pub(crate) fn is_between_tasks(&self) -> bool {
        self.mixing.is_some() && self.current_task().is_none()
    }

    /// The name under which the graph has an item, a call or a metric of the current task.
    pub(crate) fn qualified(&self, name: &str) -> String {
        self.current_task().map_or(name.into(), |task| name_in_mixture(task, name))
    }

    /// The modules of all tasks of the run.
    pub(crate) fn task_modules(&self) -> Vec<usize> {
        match &self.mixing {
            Some(mixing) => mixing.members.iter().map(|member| member.module).collect(),
            None => self.task.iter().map(|task| task.module).collect(),
        }
    }

    pub(crate) fn task_files(&self) -> Vec<FileId> {
        self.task_modules().into_iter().map(|module| self.modules[module].file.id).collect()
    }

    /// Calls `lower` with each task of a mixture as the current one; in any other run it is not called. The datasets and
    /// rewards that it declares get the task's name.
    pub(crate) fn each_mixed_task<T>(&mut self, mut lower: impl FnMut(&mut Self) -> T) -> Vec<T> {
        let count = self.mixing.as_ref().map_or(0, |mixing| mixing.members.len());
        let lower_one = |index| {
            self.in_task(Some(index), |sema| {
                let first_data = sema.graph.data.len();
                let first_reward = sema.graph.rewards.len();
                let result = lower(sema);

                let prefix = sema.qualified("");
                sema.graph.data[first_data..].iter_mut().for_each(|data| data.name.insert_str(0, &prefix));
                sema.graph.rewards[first_reward..].iter_mut().for_each(|reward| reward.name.insert_str(0, &prefix));
                result
            })
        };
        (0..count).map(lower_one).collect()
    }

    /// [`Sema::each_mixed_task`] without the watched ones.
    pub(crate) fn each_trained_task<T>(&mut self, mut lower: impl FnMut(&mut Self) -> T) -> Vec<T> {
        self.each_mixed_task(|sema| (!sema.is_task_watched()).then(|| lower(sema))).into_iter().flatten().collect()
    }

    /// Calls `lower` for the run's only task, or for each task of its mixture.
    pub(crate) fn each_task<T>(&mut self, mut lower: impl FnMut(&mut Self) -> T) -> Vec<T> {
        if self.mixing.is_some() { self.each_mixed_task(lower) } else { vec![lower(self)] }
    }

    /// Calls `lower` with the task at an index as the current one, or with none.
    pub(crate) fn in_task<T>(&mut self, index: Option<usize>, lower: impl FnOnce(&mut Self) -> T) -> T {
        let outer = self.make_current(index);
        let result = lower(self);
        self.make_current(outer);
        result
    }

    /// Changes the current task, and returns the former one.
    fn make_current(&mut self, index: Option<usize>) -> Option<usize> {
        let (Some(mixing), Some(task)) = (&mut self.mixing, &mut self.task) else { return None };
        let former = std::mem::replace(&mut mixing.current, index);
        if let Some(former) = former {
            std::mem::swap(task, &mut mixing.members[former].task);
            self.overrides = std::mem::take(&mut mixing.overrides);
        }

        if let Some(index) = index {
            std::mem::swap(task, &mut mixing.members[index].task);
            let names = Vec::from_iter(mixing.members.iter().map(|member| member.name.as_str()));
            let visible = overrides_of_task(&self.overrides, &names, index);
            mixing.overrides = std::mem::replace(&mut self.overrides, visible);
        }
        former
    }
}

/// The overrides that the task at `index` sees: its own without its name, and those for the whole run that they do not hide.
fn overrides_of_task(all: &[Override], tasks: &[&str], index: usize) -> Vec<Override> {
    let as_own = |given: &Override| {
        let name = name_in_task(tasks[index], &given.name)?;
        Some(Override { name: name.into(), ..given.clone() })
    };
    let own = Vec::from_iter(all.iter().filter_map(as_own));

    let is_visible = |given: &&Override| {
        tasks.iter().all(|task| name_in_task(task, &given.name).is_none())
            && own.iter().all(|other| other.name != given.name)
    };
    all.iter().filter(is_visible).chain(&own).cloned().collect()
}
