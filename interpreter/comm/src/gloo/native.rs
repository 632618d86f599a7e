//! The bridge to libtorch's C++: its TCPStore and gloo process groups as owned values.
//!
//! All `unsafe` of the gloo backend is here. The C++ objects either lock their shared state themselves, or are called by one
//! thread at a time because their owner holds a lock.

use std::ffi::{CStr, CString, c_char};
use std::net::TcpListener;
use std::os::fd::{IntoRawFd, RawFd};
use std::ptr::null_mut;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tch::Tensor;
use torch_sys::C_tensor;

use crate::{CommError, Result};

/// Size of the error message buffer; the bridge has the same constant, `WHY`.
const ERROR_BYTES: usize = 1024;

/// Declares an opaque type for each kind of pointer that the bridge owns.
macro_rules! opaque {
    ($($name:ident)*) => {
        $(#[repr(C)] pub(crate) struct $name { _private: [u8; 0] })*
    };
}

opaque! { CStore CDevice CGroup CMessage }

// SAFETY: these are the signatures of `bridge/bridge.cpp`.
unsafe extern "C" {
    fn rlhf_comm_store_open(
        host: *const c_char,
        port: u16,
        listener: RawFd,
        timeout: i64,
        out: *mut *mut CStore,
        error: *mut c_char,
    ) -> bool;
    fn rlhf_comm_store_close(store: *mut CStore);
    fn rlhf_comm_store_set(
        store: *mut CStore,
        key: *const c_char,
        value: *const u8,
        size: usize,
        error: *mut c_char,
    ) -> bool;
    fn rlhf_comm_store_get(
        store: *mut CStore,
        key: *const c_char,
        value: *mut u8,
        capacity: usize,
        size: *mut i64,
        error: *mut c_char,
    ) -> bool;
    fn rlhf_comm_store_exchange(
        store: *mut CStore,
        key: *const c_char,
        expected: *const c_char,
        desired: *const c_char,
        value: *mut u8,
        capacity: usize,
        size: *mut i64,
        error: *mut c_char,
    ) -> bool;
    fn rlhf_comm_store_add(
        store: *mut CStore,
        key: *const c_char,
        amount: i64,
        sum: *mut i64,
        error: *mut c_char,
    ) -> bool;
    fn rlhf_comm_store_wait(store: *mut CStore, key: *const c_char, timeout: i64, error: *mut c_char) -> bool;
    fn rlhf_comm_device_open(name: *const c_char, interfaces: bool, out: *mut *mut CDevice, error: *mut c_char)
    -> bool;
    fn rlhf_comm_device_close(device: *mut CDevice);
    fn rlhf_comm_group_open(
        store: *mut CStore,
        device: *mut CDevice,
        prefix: *const c_char,
        group_rank: i32,
        size: i32,
        timeout: i64,
        out: *mut *mut CGroup,
        error: *mut c_char,
    ) -> bool;
    fn rlhf_comm_group_close(group: *mut CGroup);
    fn rlhf_comm_send(
        group: *mut CGroup,
        tensor: *const C_tensor,
        to: i32,
        tag: i32,
        out: *mut *mut CMessage,
        error: *mut c_char,
    ) -> bool;
    fn rlhf_comm_receive(
        group: *mut CGroup,
        tensor: *const C_tensor,
        from: i32,
        tag: i32,
        out: *mut *mut CMessage,
        error: *mut c_char,
    ) -> bool;
    fn rlhf_comm_message_wait(message: *mut CMessage, timeout: i64, error: *mut c_char) -> bool;
    fn rlhf_comm_message_abort(message: *mut CMessage, error: *mut c_char) -> bool;
    fn rlhf_comm_message_close(message: *mut CMessage);
}

/// Calls a bridge function; its message becomes the error.
pub(crate) fn call(function: impl FnOnce(*mut c_char) -> bool) -> Result<()> {
    let mut error = [0u8; ERROR_BYTES];
    if function(error.as_mut_ptr().cast()) {
        Ok(())
    } else {
        let text = CStr::from_bytes_until_nul(&error).unwrap_or_default();
        Err(CommError::from_backend(&text.to_string_lossy()))
    }
}

/// Calls a bridge function that writes a string, truncated to a kilobyte, and its size; `None` if the size is negative.
fn call_for_string(function: impl FnOnce(*mut u8, usize, *mut i64, *mut c_char) -> bool) -> Result<Option<String>> {
    let mut size = 0;
    let mut text = [0u8; 1024];
    call(|error| function(text.as_mut_ptr(), text.len(), &mut size, error))?;
    let size = usize::try_from(size).ok().map(|s| s.min(text.len()));
    Ok(size.map(|size| String::from_utf8_lossy(&text[..size]).into_owned()))
}

pub(crate) fn c_text(text: &str) -> Result<CString> {
    CString::new(text).map_err(|_| CommError::new(format!("{text:?} has a zero byte in it")))
}

fn milliseconds(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

/// A run's TCPStore: strings by key, served by rank 0 and read by all.
#[derive(Debug)]
pub(crate) struct Store(*mut CStore);

// SAFETY: the store locks its connection for the time of a call.
unsafe impl Send for Store {}
// SAFETY: as above.
unsafe impl Sync for Store {}

impl Store {
    /// Serves at `listener` and connects to it. By itself libtorch would listen on every network.
    pub(super) fn serve(listener: TcpListener, host: &str, port: u16, timeout: Duration) -> Result<Self> {
        Self::open(host, port, listener.into_raw_fd(), timeout)
    }

    /// Connects to the rank that serves the store, waiting for it to listen.
    pub(super) fn connect(host: &str, port: u16, timeout: Duration) -> Result<Self> {
        Self::open(host, port, -1, timeout)
    }

    fn open(host: &str, port: u16, listener: RawFd, timeout: Duration) -> Result<Self> {
        let host = c_text(host)?;
        let mut out = null_mut();
        // SAFETY: the string lives through the call, which writes the pointer if it succeeds.
        call(|error| unsafe {
            let timeout = milliseconds(timeout);
            rlhf_comm_store_open(host.as_ptr(), port, listener, timeout, &mut out, error)
        })?;
        Ok(Store(out))
    }

    /// The bridge's store, which is valid while this lives.
    pub(crate) fn as_ptr(&self) -> *mut CStore {
        self.0
    }

    pub(super) fn set(&self, key: &str, value: &str) -> Result<()> {
        let key = c_text(key)?;
        // SAFETY: the store is open until it is dropped; key and value live through the call.
        call(|error| unsafe { rlhf_comm_store_set(self.0, key.as_ptr(), value.as_ptr(), value.len(), error) })
    }

    /// The value of a key; `None` if it is unset. Does not wait.
    pub(super) fn get(&self, key: &str) -> Result<Option<String>> {
        let key = c_text(key)?;
        // SAFETY: as above; the bridge writes at most `capacity` bytes.
        call_for_string(|to, capacity, size, error| unsafe {
            rlhf_comm_store_get(self.0, key.as_ptr(), to, capacity, size, error)
        })
    }

    /// Compare-and-set: sets a key to `desired` if it is `expected`; an absent key is empty. Returns the resulting value.
    pub(super) fn exchange(&self, key: &str, expected: &str, desired: &str) -> Result<String> {
        let key = c_text(key)?;
        let expected = c_text(expected)?;
        let desired = c_text(desired)?;
        // SAFETY: as for `get`.
        let value = call_for_string(|to, capacity, size, error| unsafe {
            let key = key.as_ptr();
            let expected = expected.as_ptr();
            let desired = desired.as_ptr();
            rlhf_comm_store_exchange(self.0, key, expected, desired, to, capacity, size, error)
        });
        value.map(Option::unwrap_or_default)
    }

    /// Adds to a counter, which begins at 0, and returns its new value.
    pub(super) fn add(&self, key: &str, amount: i64) -> Result<i64> {
        let key = c_text(key)?;
        let mut sum = 0;
        // SAFETY: the store is open until it is dropped; the key and the sum live through the call.
        call(|error| unsafe { rlhf_comm_store_add(self.0, key.as_ptr(), amount, &mut sum, error) })?;
        Ok(sum)
    }

    /// Waits until the key is set.
    pub(super) fn wait(&self, key: &str, timeout: Duration) -> Result<()> {
        let key = c_text(key)?;
        // SAFETY: the store is open until it is dropped; the key lives through the call.
        call(|error| unsafe { rlhf_comm_store_wait(self.0, key.as_ptr(), milliseconds(timeout), error) })
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        // SAFETY: opened by the bridge and closed once. Groups hold references of their own.
        unsafe { rlhf_comm_store_close(self.0) }
    }
}

/// gloo's transport device: the address or interfaces on which this rank listens for its peers.
#[derive(Debug)]
pub(super) struct Transport(*mut CDevice);

// SAFETY: a device is only handed to new groups, which lock what they share of it.
unsafe impl Send for Transport {}
// SAFETY: as above.
unsafe impl Sync for Transport {}

impl Transport {
    /// Listens at an address of this machine.
    pub(super) fn at_address(address: &str) -> Result<Self> {
        Self::open(address, false)
    }

    /// Listens on a comma-separated list of network interfaces.
    pub(super) fn at_interfaces(names: &str) -> Result<Self> {
        Self::open(names, true)
    }

    fn open(name: &str, interfaces: bool) -> Result<Self> {
        let name = c_text(name)?;
        let mut out = null_mut();
        // SAFETY: the string lives through the call, which writes the pointer if it succeeds.
        call(|error| unsafe { rlhf_comm_device_open(name.as_ptr(), interfaces, &mut out, error) })?;
        Ok(Transport(out))
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        // SAFETY: opened by the bridge and closed once. Groups hold references of their own.
        unsafe { rlhf_comm_device_close(self.0) }
    }
}

/// A connected process group. Tensors are dense, contiguous and not empty.
#[derive(Debug)]
pub(super) struct ProcessGroup {
    native: *mut CGroup,
    /// The sends and receives that it has started.
    started: Vec<Weak<Work>>,
}

// SAFETY: the group has no thread-local state. It is not `Sync`: calls come one after another.
unsafe impl Send for ProcessGroup {}

impl ProcessGroup {
    /// Connects to the other members, which do the same with the same `prefix`.
    pub(super) fn open(
        store: &Store,
        device: &Transport,
        prefix: &str,
        (group_rank, size): (usize, usize),
        timeout: Duration,
    ) -> Result<Self> {
        let prefix = c_text(prefix)?;
        let mut out = null_mut();
        // SAFETY: store and device are open; the call writes the pointer if it succeeds.
        call(|error| unsafe {
            let prefix = prefix.as_ptr();
            let timeout = milliseconds(timeout);
            let group_rank = group_rank as i32;
            let size = size as i32;
            rlhf_comm_group_open(store.0, device.0, prefix, group_rank, size, timeout, &mut out, error)
        })?;
        Ok(ProcessGroup { native: out, started: vec![] })
    }

    /// Starts a send. Messages of one tag arrive in order.
    pub(super) fn send(&mut self, tensor: &Tensor, to: usize, tag: i32) -> Result<Message> {
        let mut out = null_mut();
        // SAFETY: the group is open; the asynchronous work holds its own reference to the tensor.
        call(|error| unsafe { rlhf_comm_send(self.native, tensor.as_ptr(), to as i32, tag, &mut out, error) })?;
        Ok(self.track(Work(out)))
    }

    /// Starts a receive: the tensor may be written until the message has been waited for.
    pub(super) fn receive(&mut self, tensor: &Tensor, from: usize, tag: i32) -> Result<Message> {
        let mut out = null_mut();
        // SAFETY: as for `send`.
        call(|error| unsafe { rlhf_comm_receive(self.native, tensor.as_ptr(), from as i32, tag, &mut out, error) })?;
        Ok(self.track(Work(out)))
    }

    /// Makes the wait for each started message fail, whether or not it has begun.
    pub(super) fn abort_waits(&mut self) {
        for work in self.started.drain(..).filter_map(|work| work.upgrade()) {
            // SAFETY: the work is open until it is dropped.
            let _ = call(|error| unsafe { rlhf_comm_message_abort(work.0, error) });
        }
    }

    fn track(&mut self, work: Work) -> Message {
        if self.started.len() == self.started.capacity() {
            self.started.retain(|work| work.strong_count() > 0);
        }

        let work = Arc::new(work);
        self.started.push(Arc::downgrade(&work));
        Message(work)
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // SAFETY: opened by the bridge and closed once.
        unsafe { rlhf_comm_group_close(self.native) }
    }
}

/// A message in flight, holding its tensor and its group. It is lost if it is dropped before it completes.
#[derive(Debug)]
pub(super) struct Message(Arc<Work>);

impl Message {
    /// Waits for the send or receive to complete. A timeout breaks the whole group.
    pub(super) fn wait(&self, timeout: Duration) -> Result<()> {
        let Work(work) = *self.0;
        // SAFETY: the work is open until it is dropped.
        call(|error| unsafe { rlhf_comm_message_wait(work, milliseconds(timeout), error) })
    }
}

/// libtorch's handle of a send or a receive.
#[derive(Debug)]
struct Work(*mut CMessage);

// SAFETY: waiting and aborting lock the work; it has no thread-local state.
unsafe impl Send for Work {}
// SAFETY: as above.
unsafe impl Sync for Work {}

impl Drop for Work {
    fn drop(&mut self) {
        // SAFETY: made by the bridge and closed once.
        unsafe { rlhf_comm_message_close(self.0) }
    }
}
