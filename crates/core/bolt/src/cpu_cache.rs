//! Loads memory into the CPU's cache ahead of a binary search.

/// Size of a cache line on common CPUs, in bytes.
const LINE_BYTES: usize = 64;
/// Size in bytes above which a search touches too few of the lines to repay loading all of them.
const PRELOAD_BYTES_MAX: usize = 4 << 10;

/// Reads one element of each cache line of `elements`, unless there are many.
///
/// Each step of a binary search must wait for the previous one, so its cache misses add up. These
/// reads are independent, and the CPU overlaps them.
#[inline]
pub fn preload<T: Copy>(elements: &[T]) {
    if size_of_val(elements) > PRELOAD_BYTES_MAX {
        return;
    }

    for line in elements.chunks(LINE_BYTES / size_of::<T>()) {
        std::hint::black_box(line[0]);
    }
}
