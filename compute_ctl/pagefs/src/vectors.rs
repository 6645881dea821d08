//! Keeps little spare room in vectors. Each file has some, which grow with the cache.

/// Makes room for one more element. A full vector grows by a sixteenth, and does not double.
pub fn reserve_one<T>(vector: &mut Vec<T>) {
    if vector.len() == vector.capacity() {
        vector.reserve_exact(1 + vector.len() / 16);
    }
}

/// Frees the spare room of a vector that is at least half empty.
pub fn shrink<T>(vector: &mut Vec<T>) {
    if vector.len() <= vector.capacity() / 2 {
        vector.shrink_to_fit();
    }
}
