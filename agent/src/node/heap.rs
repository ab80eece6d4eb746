//! Returns free memory to the system after a topology was read. With 5,000 agents that memory is several
//! times as much as an agent needs, and glibc would keep it resident.

/// Returns a copy of `kept`, and gives all free memory back. The parts of `kept` lie scattered over the memory that is
/// free now, and each of them would keep a whole page.
pub(super) fn compact<T: Clone>(kept: T) -> T {
    // This also joins the small free pieces, so that the copy does not land in them.
    trim();
    let copy = kept.clone();
    drop(kept);
    trim();
    copy
}

fn trim() {
    #[cfg(target_env = "gnu")]
    #[expect(
        unsafe_code,
        reason = "no crate wraps malloc_trim; it takes no pointer, and any thread may call it"
    )]
    unsafe {
        libc::malloc_trim(0);
    }
}
