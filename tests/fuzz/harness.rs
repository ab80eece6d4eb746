//! The code that all fuzz targets share: the input format, the seed writer and the memory check.
//!
//! A target is a module with the functions `seeds` and `run`. The first byte of an input is its mode, with which the
//! target selects a parser and its settings.

use std::alloc::{GlobalAlloc, Layout, System};
use std::path::Path;
use std::sync::LazyLock;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use tokio::runtime::{Builder, Runtime};

pub const KIB: usize = 1 << 10;
pub const MIB: usize = 1 << 20;
pub const NOW_SECONDS: i64 = 1_700_000_000;
/// Valid lines with repeated series and every kind of number.
pub const LINES: &[u8] = b"a.x 1.5 1700000000\na.y;k=v 2e+15 1700000000\nb -.5 1700000000.5\n\
    a.x 1.75 1700000010\nb 0 1700000010\n";

/// Valid inputs, each with its mode.
pub type Seeds = Vec<(u8, Vec<u8>)>;

pub fn write_seeds(corpus: &str, seeds: Seeds) {
    std::fs::create_dir_all(corpus).unwrap();
    for (index, (mode, mut input)) in seeds.into_iter().enumerate() {
        input.insert(0, mode);
        std::fs::write(Path::new(corpus).join(format!("seed-{index}")), input).unwrap();
    }
}

pub fn run_input(input: &[u8], target: fn(u8, &[u8])) {
    if let Some((&mode, rest)) = input.split_first() {
        target(mode, rest);
    }
}

/// The size of the pieces in which a stream arrives. It depends on the upper half of `mode`.
pub fn read_size(mode: u8) -> usize {
    usize::from(mode >> 4).pow(2) + 1
}

pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    static RUNTIME: LazyLock<Runtime> =
        LazyLock::new(|| Builder::new_current_thread().enable_time().build().unwrap());
    RUNTIME.block_on(future)
}

/// Runs `work`, and panics if the heap ever grows by more than `limit` bytes. Calls must not be nested.
///
/// The allocations of zstd's C code are not counted. libFuzzer's `-rss_limit_mb` covers them.
#[track_caller]
pub fn assert_memory_within<T>(limit: usize, work: impl FnOnce() -> T) -> T {
    let start = LIVE_BYTES.load(Relaxed);
    PEAK_BYTES.store(start, Relaxed);

    let result = work();

    record_peak();
    let used = PEAK_BYTES.load(Relaxed) - start;
    assert!(used <= limit, "used {used} bytes of memory, but the limit is {limit}");
    result
}

static LIVE_BYTES: AtomicUsize = AtomicUsize::new(0);
static PEAK_BYTES: AtomicUsize = AtomicUsize::new(0);

fn record_peak() {
    PEAK_BYTES.fetch_max(LIVE_BYTES.load(Relaxed), Relaxed);
}

#[cfg(fuzzing)]
#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// Records the peak whenever memory is freed, but not when a block shrinks: a series dictionary reserves 32 MiB and
/// returns them untouched, to get its own memory mapping.
pub struct CountingAllocator;

#[expect(unsafe_code, reason = "every call goes to the system allocator unchanged")]
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        LIVE_BYTES.fetch_add(layout.size(), Relaxed);
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        record_peak();
        LIVE_BYTES.fetch_sub(layout.size(), Relaxed);
        unsafe { System.dealloc(block, layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        LIVE_BYTES.fetch_add(new_size, Relaxed);
        LIVE_BYTES.fetch_sub(layout.size(), Relaxed);
        unsafe { System.realloc(block, layout, new_size) }
    }
}
