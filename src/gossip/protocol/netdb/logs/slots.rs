//! Values in numbered slots. A slot is reused after its value has been removed.
//!
//! Clones share the values in pages, and copy a page only when they change it. The simulator runs thousands of nodes
//! with the same content, so each node needs memory only for its differences.

use std::{
    ops::{Index, IndexMut},
    sync::Arc,
};

/// The index of a slot.
pub(crate) type SlotIndex = u32;

/// The number of slots in a page. Larger pages copy more at once, and leave more unused memory.
const PAGE: usize = 32;

/// Values by slot index.
///
/// **Invariant:** `free` contains each empty slot once. All pages except the last are full.
#[derive(Debug)]
pub(crate) struct Slots<T> {
    pages: Vec<Arc<Vec<Option<T>>>>,
    free: Vec<SlotIndex>,
}

impl<T> Default for Slots<T> {
    fn default() -> Self {
        Self {
            pages: Vec::new(),
            free: Vec::new(),
        }
    }
}

impl<T> Clone for Slots<T> {
    fn clone(&self) -> Self {
        Self {
            pages: self.pages.clone(),
            free: self.free.clone(),
        }
    }
}

impl<T> Slots<T> {
    pub(crate) fn get(&self, place: SlotIndex) -> Option<&T> {
        let (page, at) = parts(place);
        self.pages[page][at].as_ref()
    }

    /// Returns the content of each slot, in their order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Option<&T>> {
        self.pages
            .iter()
            .flat_map(|page| page.iter().map(Option::as_ref))
    }
}

impl<T: Clone> Slots<T> {
    /// Stores a value and returns its slot.
    pub(crate) fn put(&mut self, value: T) -> SlotIndex {
        if let Some(place) = self.free.pop() {
            *self.slot(place) = Some(value);
            return place;
        }
        if self.pages.last().is_none_or(|page| page.len() == PAGE) {
            // The first page grows with its content. For later pages, one that is not full matters little.
            let room = if self.pages.is_empty() { 1 } else { PAGE };
            self.pages.push(Arc::new(Vec::with_capacity(room)));
        }
        let before = (self.pages.len() - 1) * PAGE;
        let page = Arc::make_mut(self.pages.last_mut().expect("a page was added above"));
        page.push(Some(value));
        let stored = before + page.len() - 1;
        SlotIndex::try_from(stored).expect("fewer than 2^32 slots are in use")
    }

    /// Removes the value of a slot.
    pub(crate) fn take(&mut self, place: SlotIndex) -> Option<T> {
        self.get(place)?;
        self.free.push(place);
        self.slot(place).take()
    }

    pub(crate) fn get_mut(&mut self, place: SlotIndex) -> Option<&mut T> {
        self.slot(place).as_mut()
    }

    fn slot(&mut self, place: SlotIndex) -> &mut Option<T> {
        let (page, at) = parts(place);
        &mut Arc::make_mut(&mut self.pages[page])[at]
    }
}

/// Returns the page of a slot, and its index there.
fn parts(place: SlotIndex) -> (usize, usize) {
    let place = place as usize;
    (place / PAGE, place % PAGE)
}

impl<T> Index<SlotIndex> for Slots<T> {
    type Output = T;

    /// Returns the value of a slot that is in use.
    fn index(&self, place: SlotIndex) -> &T {
        self.get(place).expect("the slot is in use")
    }
}

impl<T: Clone> IndexMut<SlotIndex> for Slots<T> {
    fn index_mut(&mut self, place: SlotIndex) -> &mut T {
        self.get_mut(place).expect("the slot is in use")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slot_is_reused_after_its_value_is_removed() {
        let mut slots = Slots::default();
        let (a, b) = (slots.put("a"), slots.put("b"));

        let taken = [slots.take(a), slots.take(a)];
        let c = slots.put("c");

        assert_eq!(taken, [Some("a"), None]);
        assert_eq!((c, slots[b], slots[c]), (a, "b", "c"));
    }

    #[test]
    fn unused_capacity_is_below_one_page() {
        let mut slots = Slots::default();
        for value in 0..5_001 {
            slots.put(value);
        }

        let room = slots.pages.iter().map(|page| page.capacity());
        assert!(room.sum::<usize>() < 5_001 + PAGE);
        let mut one = Slots::default();
        one.put(1);
        assert_eq!(one.pages[0].capacity(), 1);
    }

    #[test]
    fn clone_copies_only_changed_pages() {
        let mut slots = Slots::default();
        for value in 0..5 * PAGE {
            slots.put(value);
        }

        let mut copy = slots.clone();
        copy[PAGE as SlotIndex] = 7;
        copy.take(2 * PAGE as SlotIndex);
        copy.put(8);
        copy.put(9);

        let shared = |at: usize| Arc::ptr_eq(&slots.pages[at], &copy.pages[at]);
        assert_eq!(
            [0, 1, 2, 3, 4].map(shared),
            [true, false, false, true, true]
        );
        assert_eq!(
            (slots[PAGE as SlotIndex], copy[PAGE as SlotIndex]),
            (PAGE, 7)
        );
        assert_eq!(
            (slots[2 * PAGE as SlotIndex], copy[2 * PAGE as SlotIndex]),
            (2 * PAGE, 8)
        );
        assert_eq!((slots.pages.len(), copy.pages.len()), (5, 6));
    }
}
