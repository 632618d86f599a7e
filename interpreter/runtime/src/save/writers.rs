//! The distributed write of a save. It has a process group of its own, so it runs beside training, and after the run's collectives
//! were aborted.
//!
//! Every save begins with a roll call. Then each rank writes its files into a staging directory, and rank 0 renames that when all
//! have reported. A rank with fake peers does the same work for its own files, but discards their bytes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use rlhf_base::saved_files::SavedFiles;
use rlhf_base::user_files::FolderKind;
use rlhf_base::{owner, progress};
use rlhf_comm::alone::Alone;
use rlhf_comm::{Group, World};
use rlhf_kernels::philox;
use rlhf_plan::job::{BEST, Event, ITERATION, Job, RESUME, STAGING, Score};
use rustix::io::Errno;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tch::{Device, Tensor};

use super::contents::{Directory, DirectoryKind, PartInfo, WritablePart, WrittenFiles};
use super::directory;
use super::earlier_states::{EarlierStates, all_bytes};
use super::export::write_json;
use super::retention::Retention;
use crate::events;
use crate::fault::{Fault, FaultKind, Result, guarded};
use crate::model::Rectangle;
use crate::ranks::{Messages, Topic, pack_json, unpack_json};

/// One rank's handle on the ranks that save.
pub struct Writers {
    group: Arc<dyn Group + Send + Sync>,
    /// The run directory, by the path that this rank has for it.
    pub out: PathBuf,
    /// Whether each rank sees the run directory. Rank 0 writes for those that do not.
    pub can_write: Vec<bool>,
    /// The id of this start, which is part of every staging directory's name. A network file system caches names, so none is used twice.
    pub token: u64,
    saves: AtomicUsize,
    /// Bytes of the tensors in the files that this rank has written.
    pub saved_bytes: AtomicU64,
    pub(super) retention: Retention,
    earlier_states: Arc<EarlierStates>,
    /// The id in the lock of the run directory, on rank 0.
    owner: Option<String>,
}

/// The directories that are saved at one time, in their order.
pub struct Save {
    pub iteration: usize,
    pub directories: Vec<Directory>,
    /// The evaluation of these models, on rank 0.
    pub score: Option<Score>,
}

/// Fetches the tensor of this rank's part with an index.
pub type FetchPart<'a> = &'a dyn Fn(usize) -> Tensor;

impl Writers {
    /// Connects all ranks, and finds those that see the run directory of rank 0.
    pub fn connect(job: &Job, world: &dyn World) -> Result<Writers> {
        let now = std::time::SystemTime::now();
        let pid = std::process::id();
        let mut writers = Writers {
            group: world.for_checkpoints()?,
            out: PathBuf::from(&job.out),
            can_write: vec![true],
            token: philox::hash(&format!("{now:?} {pid}")),
            saves: AtomicUsize::new(0),
            saved_bytes: AtomicU64::new(0),
            retention: Retention::new(job),
            earlier_states: Arc::new(EarlierStates::of(job)),
            owner: if world.rank() == 0 { job.owner.clone() } else { None },
        };

        if world.rank() == 0 {
            directory::remove_unfinished(&writers.out);
        }
        if world.size() > 1 {
            writers.probe()?;
        }
        Ok(writers)
    }

    /// Writers that consist of rank 0 alone, for a save after other ranks are lost.
    pub fn alone(&self) -> Result<Writers> {
        Ok(Writers {
            group: Alone::default().for_checkpoints()?,
            out: self.out.clone(),
            can_write: vec![true],
            // A different id, so that the staging directories do not collide with those of an unfinished save.
            token: !self.token,
            saves: AtomicUsize::new(0),
            saved_bytes: AtomicU64::new(0),
            retention: self.retention.clone(),
            earlier_states: self.earlier_states.clone(),
            owner: self.owner.clone(),
        })
    }

    /// Gathers the ranks' answers on rank 0, and broadcasts its decision.
    pub fn roll_call<T: Serialize + DeserializeOwned, D: Serialize + DeserializeOwned>(
        &self,
        answer: T,
        decide: impl FnOnce(Vec<T>) -> D,
    ) -> Result<D> {
        guarded(|| {
            let mut messages = self.messages();
            let Some(answers) = self.gather(&mut messages, answer)? else {
                return receive(&mut messages, 0);
            };
            let decision = decide(answers);
            if self.group.group_rank() == 0 {
                (1..self.group.members().len()).try_for_each(|rank| send(&messages, &decision, rank))?;
            }
            Ok(decision)
        })
    }

    /// Ends the process if another run has taken over the run directory, before anything there is changed.
    pub fn exit_if_replaced(&self) {
        if let Some(Err(replaced)) = self.owner.as_ref().map(|id| owner::check(&self.out, id)) {
            events::abort(replaced.into());
        }
    }

    /// [`Retention::restart_best`], on rank 0.
    pub fn restart_best(&self) -> Result<()> {
        if self.group.group_rank() == 0 { self.retention.restart_best() } else { Ok(()) }
    }

    /// The id of the next save. It is the same on all ranks while no save is in progress.
    pub fn next_save_id(&self) -> String {
        format!("{:016x}-{}", self.token, 1 + self.saves.load(Ordering::SeqCst))
    }

    /// Writes a save, on all ranks together. Every directory is tried; the first failure is returned on every rank.
    pub fn write(&self, save: &Save, fetch: FetchPart) -> Result<()> {
        if self.group.group_rank() == 0 {
            self.exit_if_replaced();
            self.earlier_states
                .make_room(save.directories.iter().map(|directory| self.expected_bytes(directory)).sum());
        }

        let staging = self.staging(1 + self.saves.fetch_add(1, Ordering::SeqCst));
        let written = guarded(|| self.write_directories(save, &staging, fetch));
        if self.group.group_rank() == 0 {
            // If this fails, the next launch removes the directory.
            let _ = std::fs::remove_dir_all(&staging);
        }

        // The field `lost` is not sent to other ranks. Clear it here too, so that all ranks return the same fault.
        let failure = written?.map(|fault| Fault { lost: None, ..fault });
        let failure = self.roll_call((), |_| failure)?;
        failure.map_or(Ok(()), Err)
    }

    /// Writes every directory. Returns the first failure to write, on rank 0; `Err` means that the connection broke.
    fn write_directories(&self, save: &Save, staging: &Path, fetch: FetchPart) -> Result<Option<Fault>> {
        let mut messages = self.messages();
        let mut failure = None;
        let mut models = vec![];
        let is_model = |directory: &&Directory| !matches!(directory.content, DirectoryKind::State(_));
        let model_count = save.directories.iter().filter(is_model).count();

        for directory in &save.directories {
            if self.group.group_rank() == 0 {
                self.retention.make_room(self.expected_bytes(directory));
            }

            let dir = staging.join(&directory.name);
            let target = (!messages.is_fake()).then_some(&*dir);
            let written = write_files(&self.can_write, directory, target, fetch, &mut messages)?.inspect(|files| {
                self.saved_bytes.fetch_add(files.bytes, Ordering::Relaxed);
            });
            if messages.is_fake() {
                failure = failure.or(written.err());
                continue;
            }

            // Only rank 0 completes and publishes the directory.
            let Some(receipts) = self.gather(&mut messages, directory.receipt(written))? else {
                continue;
            };
            let mut completed = directory.complete(&dir, receipts);
            if completed.is_ok() && is_model(&directory) {
                completed = write_json(&dir.join(ITERATION), &serde_json::json!({ "iteration": save.iteration }))
                    .and_then(|()| Ok(SavedFiles::record(&dir)?));
            }

            self.exit_if_replaced();
            let kind = if is_model(&directory) { FolderKind::Model } else { FolderKind::State };
            let target = self.out.join(&directory.name);
            let published = directory::publish(&self.out, &dir, &target, kind, completed).and_then(|path| {
                if directory.name == RESUME {
                    self.earlier_states.saved(save.iteration);
                }
                if !is_model(&directory) {
                    return Ok(());
                }
                events::emit(Event::Saved { iteration: save.iteration, path: path.display().to_string() });
                models.push(path);
                // Retention links all models of a save together, so it runs after the last one.
                if models.len() < model_count {
                    return Ok(());
                }
                self.retention.saved(save.iteration, save.score.as_ref(), &models)
            });
            failure = failure.or(published.err());
        }

        // A quota shows only now.
        let lack_of_room = [Errno::NOSPC, Errno::DQUOT].map(|errno| FaultKind::Io(errno.raw_os_error()));
        if failure.as_ref().is_some_and(|failure| lack_of_room.contains(&failure.kind))
            && !self.earlier_states.yield_to_save()
        {
            self.retention.yield_to_save(0);
        }

        if let Some((failure, score)) = failure.as_mut().zip(save.score.as_ref())
            && model_count > 0
            && self.retention.is_best(score)
        {
            failure.diagnostic.message += &format!(", and {BEST} lacks iteration {}, the best so far", score.iteration);
        }
        Ok(failure)
    }

    /// The size of a directory, judged by the one that it replaces.
    fn expected_bytes(&self, directory: &Directory) -> u64 {
        let earlier = self.out.join(&directory.name);
        match directory.content {
            DirectoryKind::State(_) => all_bytes(&earlier),
            _ => SavedFiles::of(&earlier).map_or(0, |model| model.bytes()),
        }
    }

    /// Finds the ranks that share rank 0's file system. Rank 0 creates a directory, and each rank looks for it under
    /// its own path of the run directory and under rank 0's.
    fn probe(&mut self) -> Result<()> {
        let root_out = std::path::absolute(&self.out)?;
        let (token, root_out) = self.roll_call((), |_| {
            // If it cannot be made, no other rank finds it.
            let _ = std::fs::create_dir(self.staging(0));
            (self.token, root_out)
        })?;
        self.token = token;

        let name = self.staging(0).file_name().unwrap_or_default().to_owned();
        let shared_out = [self.out.clone(), root_out].into_iter().find(|out| out.join(&name).is_dir());
        self.can_write = self.roll_call(shared_out.is_some() || self.group.group_rank() == 0, |answers| {
            let _ = std::fs::remove_dir(self.staging(0));
            answers
        })?;
        self.out = shared_out.unwrap_or(self.out.clone());
        Ok(())
    }

    fn staging(&self, save: usize) -> PathBuf {
        self.out.join(format!("{STAGING}{:016x}-{save}", self.token))
    }

    /// The answers of all ranks on rank 0, and none on the others. Fake peers answer as this rank does, which then stands for rank 0.
    fn gather<T: Serialize + DeserializeOwned>(&self, messages: &mut Messages, answer: T) -> Result<Option<Vec<T>>> {
        if messages.is_fake() {
            let answers = vec![&answer; self.group.members().len()];
            return Ok(unpack_json(&pack_json(&[answers])?)?.pop());
        }
        if self.group.group_rank() > 0 {
            return send(messages, &answer, 0).map(|()| None);
        }
        let others = (1..self.group.members().len()).map(|rank| receive(messages, rank));
        std::iter::once(Ok(answer)).chain(others).collect::<Result<_>>().map(Some)
    }

    fn messages(&self) -> Messages {
        Messages::new(self.group.clone(), Device::Cpu)
    }
}

/// Sends this rank's parts to their writers, and writes its own files, one at a time. The outer error is a broken
/// connection. The inner one is a failed write, after which this rank still receives all parts.
pub(super) fn write_files(
    can_write: &[bool],
    directory: &Directory,
    dir: Option<&Path>,
    fetch: FetchPart,
    messages: &mut Messages,
) -> Result<Result<WrittenFiles>> {
    let rank = messages.group_rank();
    let files = directory.files(can_write);
    let local_parts = directory.parts_by_file(rank, files.len());
    let mut written = Ok(());
    let mut outcome = WrittenFiles::default();

    // Send the parts of files that other ranks write.
    for (file, parts) in files.iter().zip(&local_parts) {
        if !file.holders.contains(&rank) || file.writer == rank {
            continue;
        }
        let labels: Vec<String> = parts.iter().map(|(info, _)| info.rectangle.label(&info.tensor)).collect();
        send(messages, &labels, file.writer)?;
        for (_, index) in parts {
            // If a part cannot be fetched, for example for lack of memory, send an empty parcel to keep the ranks in
            // step.
            let part = guarded(|| Ok(fetch(*index).to_device(Device::Cpu)));
            let parcel = Vec::from_iter(part.as_ref().ok().map(Tensor::shallow_clone));
            messages.send(Topic::Checkpoint, &parcel, file.writer)?;
            written = written.and(part.map(drop));
        }
    }

    // Receive the parts of this rank's files, and write them.
    for (number, file) in (0..).zip(&files).filter(|(_, f)| f.writer == rank) {
        let mut parts: Vec<WritablePart> = vec![];
        let mut holders = file.holders.clone();
        // Fake peers send nothing. A state's file then has only this rank's parts, and a model's file is made of zeros.
        if messages.is_fake() && matches!(directory.content, DirectoryKind::State(_)) {
            holders = rank..rank + 1;
        } else if messages.is_fake() && holders != (rank..rank + 1) {
            parts = directory.blank_parts(number);
            holders = 0..0;
        }
        for holder in holders {
            if holder != rank {
                parts.extend(receive_parts(messages, holder)?);
                continue;
            }
            for (info, index) in &local_parts[number] {
                parts.push((info.clone(), Box::new(|| fetch(*index))));
            }
        }

        let shard = written.and_then(|()| guarded(|| directory.write_file(number, dir, &parts)));
        written = shard.map(|shard| outcome.shards.extend(shard));
        outcome.bytes += parts.iter().map(|(info, _)| info.bytes()).sum::<u64>();
    }
    Ok(written.map(|()| outcome))
}

fn send<T: Serialize>(messages: &Messages, value: &T, to: usize) -> Result<()> {
    messages.send(Topic::Checkpoint, &vec![pack_json(&[value])?], to)
}

fn receive<T: DeserializeOwned>(messages: &mut Messages, from: usize) -> Result<T> {
    let json = messages.receive(Topic::Checkpoint, from)?.pop();
    unpack_json(&json.ok_or_else(out_of_step)?)?.pop().ok_or_else(out_of_step)
}

/// The parts that one holder has of a file.
fn receive_parts(messages: &mut Messages, from: usize) -> Result<Vec<WritablePart<'static>>> {
    let labels: Vec<String> = receive(messages, from)?;
    let mut parts: Vec<WritablePart> = vec![];
    for label in &labels {
        let (tensor, rectangle) = Rectangle::parse(label).ok_or_else(out_of_step)?;
        if let Some(part) = messages.receive(Topic::Checkpoint, from)?.pop() {
            let part = part.f_view(rectangle.shape())?;
            let info = PartInfo { tensor: tensor.into(), rectangle, kind: part.kind() };
            parts.push((info, Box::new(move || part.shallow_clone())));
        }
        progress::advance();
    }
    Ok(parts)
}

fn out_of_step() -> Fault {
    Fault::mismatch("an unexpected message in a save")
}
