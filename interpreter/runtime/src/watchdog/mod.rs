//! Threads that watch a rank while its main thread computes or waits: for a stop request, a stall, and a lost peer.
//!
//! Every rank adds to one counter in the shared store when its work has advanced. The run is *silent* while that counter stands
//! still, so a long call on one rank keeps all others waiting without a limit. One thread asks the store, which blocks while rank 0
//! is frozen; another one measures the silence; a third sends the [`heartbeat`].
//!
//! Every layer, token or reward that is computed is progress, and so is every tensor that is read or written. Waiting
//! for a call with a `timeout:` is progress until that expires, so a call that is merely slow never stops a run. The
//! warning comes after a minute of silence, or after half of `--patience` if that is shorter.

mod heartbeat;
mod stall;

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rlhf_base::{Hosts, progress};
use rlhf_comm::{Control, Traffic, World};
use rlhf_plan::job::{self, Event};
use rustix::time::{ClockId, clock_gettime};
use tch::Device;

use crate::events;
use crate::fault::{Fault, Result};

use crate::stop::{Stop, StopTime};
use heartbeat::{Heartbeat, Urgency};
use stall::{Note, Stall};

/// The polling interval. Silence is counted in ticks, so the time for which the whole job is suspended does not count.
const TICK: Duration = Duration::from_millis(100);
/// Polls of the store per tick at most, from all ranks together.
const POLLS_PER_TICK: usize = 128;
/// The time that the ranks of a stalled run get to join the last save. After twice this time the process exits.
const GRACE: Duration = Duration::from_secs(5);
/// The delay between detecting a lost rank and exiting, so that all ranks learn the cause before their connections
/// break.
const EXIT_DELAY: Duration = heartbeat::INTERVAL.saturating_mul(2);

/// The time limits of a watchdog.
#[derive(Clone, Copy, Debug)]
pub struct WatchLimits {
    /// The longest time without progress on any rank.
    pub patience: Duration,
    /// The longest time without a peer's heartbeat; none without real peers.
    pub heartbeat: Option<Duration>,
}

/// The watchdog of a rank.
pub struct Watchdog {
    shared: Arc<WatchState>,
    /// The threads that use the store.
    pollers: Cell<Vec<JoinHandle<()>>>,
}

#[derive(Debug)]
struct WatchState {
    stop: Stop,
    control: Arc<dyn Control>,
    rank: usize,
    ranks: usize,
    hosts: Hosts,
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
    heartbeat: Option<Heartbeat>,
    /// When the run is to stop, once any rank has announced that.
    stop_time: Mutex<Option<StopTime>>,
    is_in_last_save: AtomicBool,
    saves_alone: AtomicBool,
    /// Ticks since this rank has learnt of a lost one.
    since_loss: AtomicU64,
    /// Ticks since a time limit ran out; none before, and while the run saves.
    overdue: Mutex<Option<u32>>,
    is_over: AtomicBool,
    /// Whether the threads that use the store have ended. A silent store can block them after the run is over.
    has_left: AtomicBool,
}

impl Watchdog {
    /// Starts watching. `asked` is raised to stop the run.
    pub fn start(
        world: &dyn World,
        hosts: Hosts,
        device: Device,
        limits: WatchLimits,
        asked: Arc<AtomicBool>,
    ) -> Watchdog {
        let WatchLimits { patience, heartbeat } = limits;
        let shared = Arc::new(WatchState {
            stop: Stop::new(world, asked),
            control: world.control(),
            rank: world.rank(),
            ranks: world.size(),
            hosts,
            device,
            patience,
            warning: Duration::from_secs_f64(job::stall_warning(patience.as_secs_f64())),
            place: Mutex::new("the start".into()),
            silent: AtomicU64::new(0),
            unanswered: AtomicU64::new(0),
            stall: Mutex::default(),
            failure: OnceLock::new(),
            heartbeat: heartbeat.map(|timeout| Heartbeat::new(world.control(), world.rank(), world.size(), timeout)),
            stop_time: Mutex::default(),
            is_in_last_save: AtomicBool::new(false),
            saves_alone: AtomicBool::new(false),
            since_loss: AtomicU64::new(0),
            overdue: Mutex::default(),
            is_over: AtomicBool::new(false),
            has_left: AtomicBool::new(false),
        });

        let spawn = |work: fn(&WatchState)| {
            let state = shared.clone();
            thread::spawn(move || work(&state))
        };
        spawn(|state| {
            while !state.has_left.load(Ordering::SeqCst) {
                state.check_heartbeats();
                state.tick();
                thread::sleep(TICK);
            }
        });
        let poller = spawn(|state| {
            // The store ends with rank 0.
            if state.poll().is_err() {
                state.stop.cancel();
            }
        });
        let pollers = Cell::new(vec![poller, spawn(WatchState::send_heartbeats)]);
        Watchdog { shared, pollers }
    }

    pub fn hosts(&self) -> &Hosts {
        &self.shared.hosts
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
        self.shared.is_in_last_save.store(true, Ordering::SeqCst);
        *lock(&self.shared.overdue) = None;
    }

    /// Notes that rank 0 begins a last save without the others, whose heartbeats no longer matter.
    pub fn note_save_alone(&self) {
        self.shared.saves_alone.store(true, Ordering::SeqCst);
        self.note_last_save();
    }

    /// The error of a run that this watchdog has ended for its silence.
    pub fn failure(&self) -> Option<Fault> {
        self.shared.failure.get().cloned()
    }

    /// The error to report for a rank that has ended with `fault`: this watchdog's own, or `fault` with the host of a missing rank.
    pub fn explain(&self, mut fault: Fault) -> Fault {
        let missing = fault.lost.as_ref().and_then(|lost| lost.missing);
        if let Some(rank) = missing
            && self.hosts().are_several()
        {
            fault.diagnostic.message += &format!(" ({})", self.hosts().describe(rank));
        }
        self.failure().unwrap_or(fault)
    }

    /// Stops all threads: the run is over, and ranks may leave.
    pub fn end(&self) {
        self.shared.is_over.store(true, Ordering::SeqCst);
        for poller in self.pollers.take() {
            poller.thread().unpark();
            // The thread has no result.
            let _ = poller.join();
        }
        self.shared.has_left.store(true, Ordering::SeqCst);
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
        let mut steps = progress::steps();
        let mut cpu = cpu_time();
        let mut total = 0;
        let mut reported_iteration = None;
        let mut published = None;

        while !self.is_over.load(Ordering::SeqCst) {
            if self.control.has_lost_a_rank() {
                self.stop.leave(StopTime::AtOnce);
            }
            let stop_time = self.stop.poll(&mut reported_iteration)?;
            *lock(&self.stop_time) = stop_time;

            // Add this rank's progress to the shared counter.
            let steps_before = std::mem::replace(&mut steps, progress::steps());
            let cpu_before = std::mem::replace(&mut cpu, cpu_time());
            // CPU time counts as progress only without a GPU: a rank that waits for its GPU spins.
            let is_computing = self.device == Device::Cpu && cpu - cpu_before > pause / 4;
            let has_advanced = steps != steps_before || is_computing;
            let new_total = self.control.add("progress", i64::from(has_advanced))?;
            self.unanswered.store(0, Ordering::SeqCst);
            if new_total != total {
                total = new_total;
                self.silent.store(0, Ordering::SeqCst);
                *lock(&self.stall) = None;
            }

            // Ranks publish their state after a third of the warning time, so that a stall can be attributed after two
            // thirds.
            let silence = duration(&self.silent);
            let warning = self.warning;
            let note = Note {
                silent_at: (silence >= warning / 3).then_some(total),
                is_waiting: silence >= warning / 3 && self.control.is_waiting(),
                place: lock(&self.place).clone(),
            };
            if published.as_ref() != Some(&note) {
                note.publish(&*self.control, self.rank)?;
                published = Some(note);
            }
            if silence >= warning * 2 / 3 && lock(&self.stall).is_none() {
                let stall = Stall::find(&*self.control, self.ranks, total, &self.hosts)?;
                *lock(&self.stall) = stall;
            }
            thread::park_timeout(pause);
        }
        Ok(())
    }

    /// Sends heartbeats until the run is over, or rank 0 has closed the store.
    fn send_heartbeats(&self) {
        let Some(heartbeat) = &self.heartbeat else { return };
        while !self.is_over.load(Ordering::SeqCst) && heartbeat.beat(self.urgency()).is_ok() {
            thread::park_timeout(heartbeat::INTERVAL);
        }
        heartbeat.leave();
    }

    fn urgency(&self) -> Urgency {
        match *lock(&self.stop_time) {
            // The last save may congest the network and delay heartbeats, so it gets the full timeout.
            _ if self.is_in_last_save.load(Ordering::SeqCst) => Urgency::Normal,
            Some(StopTime::AfterIteration) => Urgency::Stopping,
            None if self.stop.is_asked() => Urgency::Stopping,
            // A rank that has closed its connections is silent too, but its machine is not lost.
            Some(StopTime::AtOnce) | None => Urgency::Normal,
        }
    }

    /// Counts one tick of the heartbeats, and ends the run if a rank is lost.
    fn check_heartbeats(&self) {
        if self.saves_alone.load(Ordering::SeqCst) {
            return;
        }
        let heartbeat = self.heartbeat.as_ref();
        let Some(lost) = heartbeat.and_then(|heartbeat| heartbeat.check(TICK, self.urgency())) else {
            return;
        };

        let failure = self.failure.get_or_init(|| {
            events::emit(Event::ClusterFault { silent_rank: Some(lost.rank) });
            lost.fault(&self.hosts)
        });
        if duration(&self.since_loss) == EXIT_DELAY {
            self.abandon_peers(failure);
        }
        self.since_loss.fetch_add(1, Ordering::SeqCst);
    }

    /// Cancels this rank's calls, and begins the grace period in which it must reach its last save.
    fn cancel_calls(&self) {
        *lock(&self.overdue) = Some(0);
        self.stop.cancel();
    }

    /// Ends a run in which some rank cannot take part in a save. Only rank 0 stays, to save its unsharded models.
    fn abandon_peers(&self, failure: &Fault) {
        if self.rank > 0 {
            // The main thread may be blocked in the store.
            events::abort(failure.clone());
        }
        self.cancel_calls();
        self.control.abort(Traffic::Checkpoints);
    }

    /// Counts one tick, and acts on the silence when it reaches a limit.
    fn tick(&self) {
        self.unanswered.fetch_add(1, Ordering::SeqCst);
        let silence = TICK * (self.silent.fetch_add(1, Ordering::SeqCst) + 1) as u32;
        let reaches = |limit: Duration| silence >= limit && silence - TICK < limit;
        let warning = self.warning;
        let stall = || match lock(&self.stall).clone() {
            Some(stall) if duration(&self.unanswered) < warning => stall,
            _ => Stall::of_store(&self.hosts),
        };

        if reaches(warning) {
            events::emit(stall().fault(warning, self.patience).warning());
        }
        if reaches(self.patience) {
            let stall = stall();
            let failure = self.failure.get_or_init(|| stall.fault(self.patience, self.patience));
            if stall.is_cluster_fault {
                events::emit(Event::ClusterFault { silent_rank: stall.frozen_rank });
            }
            match stall.frozen_rank {
                Some(_) => self.abandon_peers(failure),
                None => self.cancel_calls(),
            }
        }

        // If the calls were cancelled and the last save has not begun, abort its traffic after one grace period, and
        // exit after two.
        let overdue = lock(&self.overdue).as_mut().map(|ticks| {
            *ticks += 1;
            TICK * *ticks
        });
        if overdue == Some(GRACE) {
            self.control.abort(Traffic::Checkpoints);
        }
        if overdue == Some(2 * GRACE)
            && let Some(failure) = self.failure.get()
        {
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
