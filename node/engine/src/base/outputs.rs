//! Output buffers of the shard and the queues, which their drivers drain.

use std::collections::VecDeque;

/// Capacity that an empty buffer keeps. A burst needs far more, but only briefly.
const RETAINED_CAPACITY: usize = 32;

/// Pops the oldest output. Shrinks the buffer once it is drained.
pub(crate) fn take_next<T>(outputs: &mut VecDeque<T>) -> Option<T> {
    if outputs.is_empty() && outputs.capacity() > RETAINED_CAPACITY {
        outputs.shrink_to(RETAINED_CAPACITY);
    }
    outputs.pop_front()
}
