//! A replacement for `collect` into a B-tree.

/// Inserts the items one by one. `collect` sorts them first, and each of its calls adds that sort to the program: about 10 kB.
#[doc(hidden)]
pub fn inserted<C: Default + Extend<T>, T>(items: impl Iterator<Item = T>) -> C {
    let mut collection = C::default();
    collection.extend(items);
    collection
}
