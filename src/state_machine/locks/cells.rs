//! The numbers under which the engine stores the places of sessions.
//!
//! The key of such a place is new for each request, and anywhere in the order of keys. Stored under it, each place would
//! make the engine load and rewrite another page. So it takes the *cell* that was freed last.
//! The numbers differ between members, and an image has the places under their keys.
//!
//! Most places end before their batch is stored. So a cell is encoded only when the batch is finished.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::ops::Range;

use super::PlaceRow;
use crate::{codec, schema};
use holdfast_sled_store::Batch;

pub(crate) type Cell = NonZeroU32;

#[derive(Debug)]
pub(super) struct FreeCells {
    /// None is empty. The last one is used first.
    ranges: Vec<Range<u32>>,
}

impl Default for FreeCells {
    fn default() -> FreeCells {
        FreeCells { ranges: Vec::from_iter(Some(1..u32::MAX)) }
    }
}

impl FreeCells {
    pub fn take(&mut self) -> Cell {
        let range = self.ranges.last_mut().expect("memory ends before the numbers do");
        let number = range.next().and_then(Cell::new).expect("no range is empty or has zero");
        self.ranges.pop_if(|range| range.start == range.end);
        number
    }

    pub fn free(&mut self, cell: Cell) {
        self.ranges.push(cell.get()..cell.get() + 1);
    }

    /// Takes a cell that is stored. They must come in ascending order, before any other change.
    pub fn load(&mut self, cell: Cell) {
        let highest = &mut self.ranges[0];
        let gap = std::mem::replace(&mut highest.start, cell.get() + 1)..cell.get();
        self.ranges.extend((!gap.is_empty()).then_some(gap));
    }
}

/// For each cell that has changed: whether the engine has it, and its place now.
#[derive(Debug, Default)]
pub(super) struct ChangedCells(BTreeMap<Cell, (bool, Option<PlaceRow>)>);

impl ChangedCells {
    pub fn note(&mut self, cell: Cell, was_used: bool, place: Option<PlaceRow>) {
        self.0.entry(cell).or_insert((was_used, None)).1 = place;
    }

    pub fn store(&mut self, batch: &mut Batch) {
        while let Some((cell, (is_stored, place))) = self.0.pop_first() {
            let key = schema::cell_key(cell);
            match place.map(|row| codec::encode_cell(&row.0, &row.1.info())) {
                Some(value) if is_stored => batch.put(key, value),
                Some(value) => batch.create(key, value),
                None if is_stored => batch.remove(key),
                None => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freed_cells_and_the_gaps_between_stored_ones_are_used_first() {
        let (mut cells, cell) = (FreeCells::default(), |number| Cell::new(number).unwrap());
        [2, 3, 6].into_iter().for_each(|number| cells.load(cell(number)));
        cells.free(cell(3));
        assert_eq!([(); 6].map(|()| cells.take().get()), [3, 4, 5, 1, 7, 8]);
    }
}
