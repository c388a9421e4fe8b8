//! Decides when the memory that the process has freed returns to the system.

use std::time::Duration;

use holdfast_base::metrics::{memory_limit_bytes, return_expired_memory};

/// How long the allocator keeps unused memory.
const MEMORY_RETENTION: Duration = Duration::from_secs(30);
/// How often memory that has been unused for [`MEMORY_RETENTION`] is returned to the system.
const PURGE_INTERVAL: Duration = Duration::from_secs(10);

/// Makes the allocator keep freed memory for a while before it returns it to the system.
///
/// Returning it at once splits the kernel's large pages, and the kernel has to zero every piece
/// that is allocated again. On a virtual machine the first use of a page costs several times that. Never returning
/// it would keep the peak memory allocated.
pub fn delay_memory_purge() {
    delay_libc_memory_purge();
    let milliseconds = MEMORY_RETENTION.as_millis().try_into().expect("the delay is a few seconds");
    for (option, value) in [
        (libmimalloc_sys::mi_option_purge_delay, milliseconds),
        // The allocator multiplies the delay by this.
        (libmimalloc_sys::mi_option_arena_purge_mult, 1),
        // In KiB. By default it returns only whole huge pages, so one live object keeps 2 MiB. The memory policy
        // measures the process, and would count that as used.
        (libmimalloc_sys::mi_option_arena_purge_min_size, 64),
    ] {
        // SAFETY: sets a numeric allocator option; allowed at any time, from any thread.
        unsafe { libmimalloc_sys::mi_option_set_default(option, value) }
    }
}

/// Does the same for the C library's allocator, which one C dependency uses: compressing each page of the state
/// allocates a megabyte.
fn delay_libc_memory_purge() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    for (number, bytes) in [(libc::M_MMAP_THRESHOLD, 32 << 20), (libc::M_TRIM_THRESHOLD, 8 << 20)] {
        // SAFETY: sets a numeric allocator option, under the lock of the C library.
        unsafe { libc::mallopt(number, bytes) };
    }
}

/// Returns unused memory regularly. The allocator itself does so only when it is called, which is rare in an
/// idle member. Also reports a lowered memory limit. No result depends on the timing of this thread.
#[allow(clippy::disallowed_methods)]
pub fn spawn_memory_thread() {
    let mut lowest_bytes = memory_limit_bytes();
    let collect = move || loop {
        std::thread::sleep(PURGE_INTERVAL);
        return_expired_memory();
        let limit_bytes = memory_limit_bytes();
        if limit_bytes.is_some() && limit_bytes < lowest_bytes {
            lowest_bytes = limit_bytes;
            tracing::warn!(
                limit_bytes,
                "the memory limit was lowered, but this member plans with the limit at its start, and may be \
                 killed: restart it"
            );
        }
    };
    let started = std::thread::Builder::new().name("memory".to_owned()).spawn(collect);
    if let Err(error) = started {
        tracing::warn!(%error, "cannot start the thread that returns unused memory to the system; memory \
            may be released late");
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;
    use holdfast_base::metrics::return_unused_memory;
    use libmimalloc_sys::{mi_free, mi_malloc_aligned};

    const BLOCK_BYTES: usize = 1 << 20;
    /// A multiple of each size of a small page.
    const ALIGNMENT: usize = 64 << 10;

    fn is_resident(block: *mut libc::c_void) -> bool {
        let mut flags = 0;
        // SAFETY: it reads no memory, and writes one byte for the one page.
        assert_eq!(unsafe { libc::mincore(block.wrapping_add(ALIGNMENT), 1, &mut flags) }, 0);
        flags & 1 == 1
    }

    #[test]
    fn a_gap_between_live_blocks_returns_although_it_is_smaller_than_a_huge_page() {
        delay_memory_purge();
        // SAFETY: each block is written within its size.
        let blocks = [(); 64].map(|()| unsafe {
            let block = mi_malloc_aligned(BLOCK_BYTES, ALIGNMENT);
            assert!(!block.is_null());
            block.write_bytes(1, BLOCK_BYTES);
            block
        });
        let gaps = || blocks.into_iter().step_by(2);
        let resident = || gaps().filter(|block| is_resident(*block)).count();
        assert!(resident() > 8);
        // SAFETY: each is freed once, and not used again.
        gaps().for_each(|block| unsafe { mi_free(block) });
        // A call does nothing while another thread is returning memory.
        let has_returned = (0..100_000).any(|_| {
            return_unused_memory();
            resident() <= 8
        });
        assert!(has_returned, "{} gaps are resident", resident());
    }
}
