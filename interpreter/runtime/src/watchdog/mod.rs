//! Threads that watch a rank while its main thread computes or waits: for a stop request, and for a stall.
//!
//! Every rank adds to one counter in the shared store when its work has advanced. The run is *silent* while that counter stands
//! still, so a long call on one rank keeps all others waiting without a limit. One thread asks the store, which blocks while rank 0
//! is frozen; the other one measures the silence.

mod stall;

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rlhf_base::progress;
use rlhf_comm::{Control, Traffic, World};
use rlhf_plan::job;
use rustix::time::{ClockId, clock_gettime};
use tch::Device;

use crate::events;
use crate::fault::{Fault, Result};

use crate::stop::{Stop, StopTime};
use stall::{Note, Stall};

/// The polling interval. Silence is counted in ticks, so the time for which the whole job is suspended does not count.
const TICK: Duration = Duration::from_millis(100);
/// Polls of the store per tick at most, from all ranks together.
const POLLS_PER_TICK: usize = 128;
/// The time that the ranks of a stalled run get to meet for a save, and then to leave that meeting.
const GRACE: Duration = Duration::from_secs(5);

/// The watchdog of a rank.
pub struct Watchdog {
    shared: Arc<WatchState>,
    poller: Cell<Option<JoinHandle<()>>>,
}

#[derive(Debug)]
struct WatchState {
    stop: Stop,
    control: Arc<dyn Control>,
    rank: usize,
    ranks: usize,
    device: Device,
    patience: Duration,
    /// The silence after which the stalled ranks are named.
    warning: Duration,
    /// The main thread's current instruction, for messages.
    place: Mutex<String>,
    /// Ticks since the run last advanced, and since the store last answered.
    silent: AtomicU64,
    unanswered: AtomicU64,
    /// The ranks that are to blame for the present silence.
    stall: Mutex<Option<Stall>>,
    /// The error of a run that was silent for too long.
    failure: OnceLock<Fault>,
    /// Ticks since `--patience` ran out; none before, and while the run saves.
    overdue: Mutex<Option<u32>>,
    is_over: AtomicBool,
}

impl Watchdog {
    /// Starts watching. `asked` is raised to stop the run.
    pub fn start(world: &dyn World, device: Device, patience: Duration, asked: Arc<AtomicBool>) -> Watchdog {
        let shared = Arc::new(WatchState {
            stop: Stop::new(world, asked),
            control: world.control(),
            rank: world.rank(),
            ranks: world.size(),
            device,
            patience,
            warning: Duration::from_secs_f64(job::stall_warning(patience.as_secs_f64())),
            place: Mutex::new("the start".into()),
            silent: AtomicU64::new(0),
            unanswered: AtomicU64::new(0),
            stall: Mutex::default(),
            failure: OnceLock::new(),
            overdue: Mutex::default(),
            is_over: AtomicBool::new(false),
        });
        let (polled, timed) = (shared.clone(), shared.clone());
        thread::spawn(move || {
            while !timed.is_over.load(Ordering::SeqCst) {
                timed.tick();
                thread::sleep(TICK);
            }
        });
        let poller = thread::spawn(move || {
            // The store ends with rank 0.
            if polled.poll().is_err() {
                polled.stop.give_up();
            }
        });
        Watchdog { shared, poller: Cell::new(Some(poller)) }
    }

    pub fn stop(&self) -> &Stop {
        &self.shared.stop
    }

    /// Notes where the main thread is, for the message that names a stalled rank.
    pub fn note(&self, place: String) {
        progress::advance();
        *lock(&self.shared.place) = place;
    }

    /// Notes that the last save begins. It gets the whole `--patience` again, also after a stall.
    pub fn note_last_save(&self) {
        self.note("the last save".into());
        *lock(&self.shared.overdue) = None;
    }

    /// The error of a run that this watchdog has ended for its silence.
    pub fn failure(&self) -> Option<Fault> {
        self.shared.failure.get().cloned()
    }

    /// Stops both threads: the run is over, and ranks may leave.
    pub fn end(&self) {
        self.shared.is_over.store(true, Ordering::SeqCst);
        if let Some(poller) = self.poller.take() {
            poller.thread().unpark();
            // The thread has no result.
            let _ = poller.join();
        }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.end();
    }
}

impl WatchState {
    /// Publishes this rank's progress and polls the other ranks', until the run is over.
    fn poll(&self) -> Result<()> {
        let pause = TICK * self.ranks.div_ceil(POLLS_PER_TICK) as u32;
        let (mut steps, mut cpu, mut total) = (progress::steps(), cpu_time(), 0);
        let (mut counted, mut noted) = (None, None);
        while !self.is_over.load(Ordering::SeqCst) {
            if self.control.has_lost_a_rank() {
                self.stop.leave(StopTime::AtOnce);
            }
            self.stop.poll(&mut counted)?;
            let (steps_before, cpu_before) = (steps, cpu);
            (steps, cpu) = (progress::steps(), cpu_time());
            // A rank that waits for its GPU spins, but on the CPU only work takes time.
            let computes = self.device == Device::Cpu && cpu - cpu_before > pause / 4;
            let now = self.control.add("progress", (steps != steps_before || computes).into())?;
            self.unanswered.store(0, Ordering::SeqCst);
            if std::mem::replace(&mut total, now) != now {
                self.silent.store(0, Ordering::SeqCst);
                *lock(&self.stall) = None;
            }
            let (silence, warning) = (duration(&self.silent), self.warning);
            let note = Note {
                silent_at: (silence >= warning / 3).then_some(total),
                is_waiting: silence >= warning / 3 && self.control.is_waiting(),
                place: lock(&self.place).clone(),
            };
            if noted.as_ref() != Some(&note) {
                note.publish(&*self.control, self.rank)?;
                noted = Some(note);
            }
            if silence >= warning * 2 / 3 && lock(&self.stall).is_none() {
                let found = Stall::find(&*self.control, self.ranks, total)?;
                *lock(&self.stall) = found;
            }
            thread::park_timeout(pause);
        }
        Ok(())
    }

    /// Counts one tick, and acts on the silence when it reaches a limit.
    fn tick(&self) {
        self.unanswered.fetch_add(1, Ordering::SeqCst);
        let silence = TICK * (self.silent.fetch_add(1, Ordering::SeqCst) + 1) as u32;
        let reaches = |limit: Duration| silence >= limit && silence - TICK < limit;
        let warning = self.warning;
        let stall = || match lock(&self.stall).clone() {
            Some(stall) if duration(&self.unanswered) < warning => stall,
            _ => Stall::of_store(),
        };
        if reaches(warning) {
            events::emit(stall().fault(warning, self.patience).warning());
        }
        if reaches(self.patience) {
            let stall = stall();
            let failure = self.failure.get_or_init(|| stall.fault(self.patience, self.patience));
            if stall.is_frozen && self.rank > 0 {
                // No save can be complete, and the main thread may be blocked in the store.
                events::abort(failure.clone());
            }
            *lock(&self.overdue) = Some(0);
            self.stop.give_up();
            if stall.is_frozen {
                self.control.abort(Traffic::Checkpoints);
            }
        }
        let overdue = lock(&self.overdue).as_mut().map(|ticks| {
            *ticks += 1;
            TICK * *ticks
        });
        if overdue == Some(GRACE) {
            self.control.abort(Traffic::Checkpoints);
        }
        if let Some(failure) = self.failure.get().filter(|_| overdue == Some(2 * GRACE)) {
            events::abort(failure.clone());
        }
    }
}

fn duration(ticks: &AtomicU64) -> Duration {
    TICK * ticks.load(Ordering::SeqCst) as u32
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
