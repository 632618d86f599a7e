//! Memory of this machine and of this process, in bytes; `None` where the system does not report it.

#[cfg(target_os = "linux")]
mod cgroup;
#[cfg(target_os = "linux")]
mod linux;
#[cfg(any(test, not(target_os = "linux")))]
mod portable;

#[cfg(target_os = "linux")]
pub use linux::{available, available_on_machine, peak_resident, resident, total};
#[cfg(not(target_os = "linux"))]
pub use portable::{available, available as available_on_machine, peak_resident, resident, total};

/// The limit on the address space of this process and of each of its children: `ulimit -v`.
pub fn address_space_limit() -> Option<u64> {
    rustix::process::getrlimit(rustix::process::Resource::As).current
}

/// The memory that this process can still allocate: what is available, within the rest of its address space.
pub fn allocatable() -> Option<u64> {
    #[cfg(target_os = "linux")]
    let mapped = linux::mapped();
    #[cfg(not(target_os = "linux"))]
    let mapped = resident();

    let unmapped = address_space_limit().map(|limit| limit.saturating_sub(mapped.unwrap_or(0)));
    available().into_iter().chain(unmapped).min()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::{linux, portable};

    const MIB: u64 = 1 << 20;

    #[test]
    fn portable_readings_agree_with_proc() {
        if !rlhf_test_support::child::is_alone() {
            return;
        }

        // Leaves a peak far above the resident memory, so that one is not taken for the other.
        drop(std::hint::black_box(vec![1_u8; 256 * MIB as usize]));
        let peak = linux::peak_resident().unwrap();
        let resident = linux::resident().unwrap();
        assert!(peak > resident + 128 * MIB, "{peak} and {resident}");
        assert!(portable::resident().unwrap().abs_diff(resident) < 64 * MIB);

        // A cgroup's limit lowers only the reading of Linux.
        let total = portable::total().unwrap();
        assert!(linux::total().unwrap() <= total);
        assert!((64 * MIB..total).contains(&portable::available().unwrap()));
    }
}
