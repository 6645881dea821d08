//! Reuses large buffers while gigabytes pass through them.
//!
//! The allocator would give each back to the kernel, and pay a fault for each page of the next. Or
//! it would keep them in the arena of one thread, while another thread takes new ones.

use bytes::BytesMut;

/// Free buffers that are kept after a peak: about as many as one import uses.
const FREE_MAX: usize = 16;

/// Buffers of `SIZE` bytes.
#[derive(Default)]
pub struct BufferPool<const SIZE: usize> {
    /// The empty end of each buffer, which keeps its memory alive.
    ends: Vec<BytesMut>,
}

impl<const SIZE: usize> BufferPool<SIZE> {
    /// An empty buffer. It is free again once it is dropped, with all that was split off it.
    pub fn take(&mut self) -> BytesMut {
        let mut free = 0;
        self.ends.retain_mut(|end| {
            let is_free = end.try_reclaim(SIZE);
            free += usize::from(is_free);
            !is_free || free <= FREE_MAX
        });

        let mut buffer = match self.ends.iter_mut().position(|end| end.try_reclaim(SIZE)) {
            Some(free) => self.ends.remove(free),
            None => BytesMut::with_capacity(SIZE),
        };
        self.ends.push(buffer.split_off(SIZE));
        buffer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_used_again_once_no_part_of_it_is_left() {
        let mut pool = BufferPool::<64>::default();
        let mut fill = |byte| {
            let mut buffer = pool.take();
            assert_eq!((buffer.len(), buffer.capacity()), (0, 64));
            buffer.extend_from_slice(&[byte; 8]);
            buffer.freeze().slice(2..4)
        };
        let kept = fill(0);
        (1..100).for_each(|byte| assert_eq!(fill(byte), [byte; 2][..]));
        assert_eq!((&kept[..], pool.ends.len()), (&[0, 0][..], 2));
    }

    #[test]
    fn the_buffers_of_a_peak_are_given_back() {
        let mut pool = BufferPool::<64>::default();
        drop(Vec::from_iter((0..100).map(|_| pool.take())));
        pool.take();
        assert_eq!(pool.ends.len(), FREE_MAX);
    }
}
