//! Hashes, lists, sets and sorted sets. They change only through [`Edit`]s, which are also how changes are stored and replicated.

mod ranked;

use std::collections::VecDeque;
use std::ops::{Deref, Range};

use bytes::{Buf as _, BufMut as _, Bytes};
use indexmap::{IndexMap, IndexSet};

pub(super) use self::ranked::Ranked;

/// The memory overhead of an element, in addition to its bytes.
pub(super) const ELEMENT_OVERHEAD_BYTES: usize = 48;
/// A hash of up to this many fields keeps their order when one is removed, as in Redis.
const ORDERED_FIELDS_MAX: usize = 512;
/// What precedes an edit's letter. As an element's length, it would be beyond any value.
pub(super) const EDIT_MARK: &[u8; 4] = b"\xff\xff\xff\xff";

pub(super) type Fields = IndexMap<Bytes, Bytes>;
pub(super) type Elements = VecDeque<Bytes>;
pub(super) type Members = IndexSet<Bytes>;

/// A change of a collection. Its arguments are elements; positions are four big-endian bytes, and scores eight.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Edit {
    /// Adds or overwrites fields with their values, members, or members with their scores. A list gets elements at its end.
    Add,
    /// Removes fields or members.
    Remove,
    /// Removes the elements or the ranks from a position up to another.
    RemoveRange,
    /// Removes those elements of a list that equal the third argument, from one occurrence up to another.
    RemoveEqual,
    /// Inserts each further argument at a position of a list.
    Insert,
    /// Replaces the element at a position of a list.
    Replace,
}

impl Edit {
    const ALL: [Self; 6] = [
        Self::Add,
        Self::Remove,
        Self::RemoveRange,
        Self::RemoveEqual,
        Self::Insert,
        Self::Replace,
    ];

    const fn letter(self) -> u8 {
        match self {
            Self::Add => b'a',
            Self::Remove => b'd',
            Self::RemoveRange => b'r',
            Self::RemoveEqual => b'e',
            Self::Insert => b'i',
            Self::Replace => b's',
        }
    }

    pub(super) fn with_letter(letter: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.letter() == letter)
    }
}

/// Writes an element's length, in one byte or as 255 and four big-endian bytes, and then its bytes.
pub(super) fn put_element(out: &mut Vec<u8>, element: &[u8]) {
    let short = u8::try_from(element.len()).unwrap_or(u8::MAX);
    out.put_u8(short);
    if short == u8::MAX {
        out.put_u32(u32::try_from(element.len()).unwrap_or(u32::MAX));
    }
    out.put_slice(element);
}

pub(super) fn take_element<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = match input.try_get_u8().ok()? {
        u8::MAX => usize::try_from(input.try_get_u32().ok()?).ok()?,
        short => usize::from(short),
    };
    input.split_off(..length)
}

pub(super) fn position(at: usize) -> Bytes {
    Bytes::copy_from_slice(&u32::try_from(at).unwrap_or(u32::MAX).to_be_bytes())
}

pub(super) fn score(score: f64) -> Bytes {
    Bytes::copy_from_slice(&score.to_be_bytes())
}

fn to_position(element: &[u8]) -> Option<usize> {
    usize::try_from(u32::from_be_bytes(element.try_into().ok()?)).ok()
}

fn to_range(start: &[u8], end: &[u8], length: usize) -> Option<Range<usize>> {
    Some(to_position(start)?..to_position(end)?).filter(|it| it.start <= it.end && it.end <= length)
}

/// The size of a collection's elements, counting values and scores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Size {
    elements: usize,
    pub(super) encoded_bytes: usize,
}

impl Size {
    const fn encoded(length: usize) -> usize {
        length + if length < 255 { 1 } else { 5 }
    }

    const fn add(&mut self, length: usize) {
        self.elements += 1;
        self.encoded_bytes += Self::encoded(length);
    }

    const fn remove(&mut self, length: usize) {
        self.elements -= 1;
        self.encoded_bytes -= Self::encoded(length);
    }

    /// The approximate memory of the decoded collection.
    pub(super) const fn held_bytes(self) -> usize {
        self.encoded_bytes + self.elements * (ELEMENT_OVERHEAD_BYTES - 1)
    }
}

pub(super) trait Items: Clone + Default {
    /// Applies an edit. Returns whether it overwrote anything, or `None` if it is invalid.
    fn apply(&mut self, edit: Edit, arguments: &[Bytes], size: &mut Size) -> Option<bool>;
}

impl Items for Fields {
    fn apply(&mut self, edit: Edit, arguments: &[Bytes], size: &mut Size) -> Option<bool> {
        let mut has_overwritten = false;
        match edit {
            Edit::Add => {
                self.reserve((arguments.len() / 2).saturating_sub(self.len()));
                for [field, value] in arguments.as_chunks().0 {
                    size.add(value.len());
                    match self.insert(field.clone(), value.clone()) {
                        Some(old) => {
                            size.remove(old.len());
                            has_overwritten |= old != value;
                        }
                        None => size.add(field.len()),
                    }
                }
            }
            Edit::Remove => {
                for field in arguments {
                    let removed = match self.len() {
                        ..=ORDERED_FIELDS_MAX => self.shift_remove(field),
                        _ => self.swap_remove(field),
                    };
                    if let Some(value) = removed {
                        size.remove(field.len());
                        size.remove(value.len());
                    }
                }
            }
            _ => return None,
        }
        Some(has_overwritten)
    }
}

impl Items for Members {
    fn apply(&mut self, edit: Edit, arguments: &[Bytes], size: &mut Size) -> Option<bool> {
        for member in arguments {
            match edit {
                Edit::Add if self.insert(member.clone()) => size.add(member.len()),
                Edit::Remove if self.swap_remove(member) => size.remove(member.len()),
                Edit::Add | Edit::Remove => {}
                _ => return None,
            }
        }
        Some(false)
    }
}

impl Items for Elements {
    fn apply(&mut self, edit: Edit, arguments: &[Bytes], size: &mut Size) -> Option<bool> {
        match (edit, arguments) {
            (Edit::Add, added) => {
                added.iter().for_each(|it| size.add(it.len()));
                self.extend(added.iter().cloned());
            }
            (Edit::Insert, [at, added @ ..]) => {
                let at = to_position(at).filter(|at| *at <= self.len())?;
                for element in added {
                    size.add(element.len());
                    self.insert(at, element.clone());
                }
            }
            (Edit::Replace, [at, element]) => {
                let old = std::mem::replace(self.get_mut(to_position(at)?)?, element.clone());
                size.remove(old.len());
                size.add(element.len());
                return Some(old != element);
            }
            (Edit::RemoveRange, [start, end]) => {
                let removed = self.drain(to_range(start, end, self.len())?);
                removed.for_each(|it| size.remove(it.len()));
            }
            (Edit::RemoveEqual, [start, end, element]) => {
                let occurrences = to_range(start, end, self.len())?;
                let mut seen = 0..;
                self.retain(|it| {
                    let is_removed =
                        it == element && seen.next().is_some_and(|at| occurrences.contains(&at));
                    if is_removed {
                        size.remove(it.len());
                    }
                    !is_removed
                });
            }
            _ => return None,
        }
        Some(false)
    }
}

impl Items for Ranked {
    fn apply(&mut self, edit: Edit, arguments: &[Bytes], size: &mut Size) -> Option<bool> {
        let mut has_overwritten = false;
        let removed = match (edit, arguments) {
            (Edit::Add, _) => {
                for [member, score] in arguments.as_chunks().0 {
                    let score = f64::from_be_bytes((**score).try_into().ok()?);
                    match self.insert(member, Some(score).filter(|it| !it.is_nan())?) {
                        Some(old) => has_overwritten |= old != score,
                        None => [member.len(), size_of::<f64>()]
                            .into_iter()
                            .for_each(|it| size.add(it)),
                    }
                }
                Vec::new()
            }
            (Edit::Remove, members) => members.to_vec(),
            (Edit::RemoveRange, [start, end]) => {
                let members = self.range(to_range(start, end, self.len())?);
                members.map(|it| it.0.clone()).collect()
            }
            _ => return None,
        };
        for member in removed.iter().filter(|it| self.remove(it)) {
            size.remove(member.len());
            size.remove(size_of::<f64>());
        }
        Some(has_overwritten)
    }
}

/// A collection's items, with their size.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Collection<T> {
    items: T,
    size: Size,
}

impl<T: Items> Collection<T> {
    /// Creates a collection from the arguments of [`Edit::Add`].
    pub(super) fn of(elements: &[Bytes]) -> Self {
        let mut collection = Self::default();
        collection.apply(Edit::Add, elements);
        collection
    }

    pub(super) const fn size(&self) -> Size {
        self.size
    }

    /// Returns whether the edit changed anything, or `None` if it is invalid.
    pub(super) fn apply(&mut self, edit: Edit, arguments: &[Bytes]) -> Option<bool> {
        let before = self.size;
        Some(self.items.apply(edit, arguments, &mut self.size)? || self.size != before)
    }
}

impl<T> Deref for Collection<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.items
    }
}

/// Changes a collection, and records the edits in their stored form.
pub(super) struct Editor<'a, T> {
    pub(super) collection: &'a mut Collection<T>,
    pub(super) edits: &'a mut Vec<u8>,
}

impl<T: Items> Editor<'_, T> {
    pub(super) fn apply(&mut self, edit: Edit, arguments: &[Bytes]) {
        // The collection outlives the command, and a slice would keep its whole read buffer alive.
        let copies = Vec::from_iter(arguments.iter().map(|it| Bytes::copy_from_slice(it)));
        if self.collection.apply(edit, &copies) == Some(true) {
            self.edits.put_slice(EDIT_MARK);
            self.edits.put_u8(edit.letter());
            arguments.iter().for_each(|it| put_element(self.edits, it));
        }
    }

    pub(super) fn remove_range(&mut self, range: Range<usize>) {
        self.apply(
            Edit::RemoveRange,
            &[position(range.start), position(range.end)],
        );
    }
}

impl<T> Deref for Editor<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.collection
    }
}
