//! Controls when glibc returns freed heap memory to the OS.

/// The size of the largest buffers that a remote write link allocates and frees for each request.
const REQUEST_BUFFER_BYTES: usize = 4 << 20;

/// Keeps glibc from returning the memory of each large request to the OS, and faulting it in again for the next one. This
/// saves a tenth of the CPU time, but keeps several MiB more resident. The threshold follows the largest block that was
/// freed; see mallopt(3).
pub(super) fn raise_trim_threshold() {
    drop(std::hint::black_box(Vec::<u8>::with_capacity(REQUEST_BUFFER_BYTES)));
}

/// Returns a copy of `value`, and releases all free memory. Loading a topology with 5,000 agents uses several times the
/// memory that an agent needs afterwards, and glibc would keep it resident. The original's allocations are scattered
/// across the freed heap, where each would pin a whole page.
pub(super) fn reallocate_and_trim<T: Clone>(value: T) -> T {
    // Trimming also coalesces small free chunks, so the copy is not allocated in them.
    release_free_memory();
    let copy = value.clone();

    drop(value);
    release_free_memory();
    copy
}

fn release_free_memory() {
    #[cfg(target_env = "gnu")]
    #[expect(
        unsafe_code,
        reason = "no crate wraps malloc_trim; it takes no pointer, and any thread may call it"
    )]
    unsafe {
        libc::malloc_trim(0);
    }
}
