//! Returns freed heap memory to the OS after loading a topology. Loading a topology with 5,000 agents uses several
//! times the memory that an agent needs afterwards, and glibc would keep it resident.

/// Returns a copy of `value`, and releases all free memory. The original's allocations are scattered across the freed
/// heap, where each would pin a whole page.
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
