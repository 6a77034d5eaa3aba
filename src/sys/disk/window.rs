//! Writing to a file by copying into mapped memory, and preparing the space for that.
//!
//! The system needs half as long for new pages as the appends need to fill them. So for a file that
//! grows fast, another thread extends the file. If the file is rarely synced, that thread also maps
//! the next pages and unmaps those that were written. The appends then make hardly any system call,
//! and meet few page faults.

use crate::Result;
use crate::sys::disk::File;
use memmap2::{MmapOptions, MmapRaw};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The size of the largest pages for files on x86-64, and a multiple of the size of ordinary pages
/// on all processors. A file that grows fast is extended in steps of this size.
///
/// The system maps such a page as a whole only if a map begins and ends at multiples of this.
/// Otherwise, each 4 KiB of it take a page fault, and each fault goes through all of the large
/// page.
pub(crate) const LARGE_PAGE: u32 = 2 << 20;

/// The size of the pages for a file that is often synced. The system gives a file pages as large as
/// the write that creates them, and a sync writes all of a mapped page.
pub(crate) const SMALL_PAGE: u32 = 32 << 10;

/// The number of writes after a sync that can be left to system calls. A write to a mapped page
/// that was just synced causes a page fault, and slows the next sync.
const SYSTEM_CALLS: u32 = 100;

/// The address space that a file takes while it grows fast. With addresses of 32 bits, a few dozen
/// large maps would leave none for the program.
const FAST_MAP_LEN: u32 = if usize::BITS < 64 { 2 } else { 32 } * LARGE_PAGE;

/// The part of a file that is mapped into memory: the reserved bytes that the next appends go to.
///
/// They have space on the disk: if the disk were full, the system would end the process at a write
/// to a page without space. Pages that were written are unmapped when the window moves, or by
/// [`Map::advance`]. So a sync, which has to interrupt the other processors for each mapped page,
/// finds few of them.
#[derive(Debug, Default)]
pub(crate) struct Window {
    map: Option<Arc<Map>>,
    /// How many bytes are reserved, counted from the start of the map.
    len: u32,
    /// How many writes have used system calls since the last sync.
    system_calls: u32,
}

#[derive(Debug)]
struct Map {
    memory: MmapRaw,
    /// Positions in the file. Both are multiples of [`LARGE_PAGE`].
    range: Range<u32>,
}

impl Window {
    /// Maps `reserved` bytes of a file. Without address space for them, or if the file must not be
    /// mapped, nothing is copied.
    ///
    /// The file must not become shorter as long as it is used through this window.
    pub(crate) fn map(&mut self, file: &dyn File, reserved: Range<u32>) {
        if !self.covers(&reserved) {
            self.map = None;
            self.map = Map::new(file, reserved.clone());
        }
        self.len = self
            .map
            .as_ref()
            .map_or(0, |map| reserved.end - map.range.start);
    }

    fn covers(&self, range: &Range<u32>) -> bool {
        self.map
            .as_ref()
            .is_some_and(|map| map.range.start <= range.start && range.end <= map.range.end)
    }

    /// Copies `head` and then `bytes` to position `at` of the file. Returns `false` if this has to
    /// be done by a system call.
    #[inline]
    pub(crate) fn write<const N: usize>(&mut self, head: [u8; N], bytes: &[u8], at: u32) -> bool {
        let Some(map) = &self.map else { return false };
        // A position before the window becomes a large number.
        let from = at.wrapping_sub(map.range.start);
        if u64::from(from) + (N + bytes.len()) as u64 > self.len.into() {
            return false;
        }
        if self.system_calls < SYSTEM_CALLS {
            self.system_calls += 1;
            return false;
        }
        // SAFETY: the range lies inside the map, because the reserved bytes do. `bytes` is no part
        // of it, because nothing makes a reference to mapped memory. Only one thread has the
        // window, and no other one writes to the map.
        unsafe {
            let to = map.memory.as_mut_ptr().add(from as usize);
            to.cast::<[u8; N]>().write(head);
            to.add(N)
                .copy_from_nonoverlapping(bytes.as_ptr(), bytes.len());
        }
        true
    }

    /// Leaves the next writes to system calls, or lets all of them be copied.
    pub(crate) fn prefer_system_calls(&mut self, is_preferred: bool) {
        self.system_calls = if is_preferred { 0 } else { SYSTEM_CALLS };
    }
}

impl Map {
    fn new(file: &dyn File, range: Range<u32>) -> Option<Arc<Self>> {
        let range = range.start / LARGE_PAGE * LARGE_PAGE..range.end.next_multiple_of(LARGE_PAGE);
        let memory = MmapOptions::new()
            .offset(range.start.into())
            .len(range.len())
            .map_raw(file.mappable()?)
            .ok()?;
        Some(Arc::new(Self { memory, range }))
    }

    /// Unmaps the large pages before `position`, and maps those that follow on it. The file has
    /// space up to `reserved`.
    ///
    /// This only saves time, so errors do not matter. Without it, the first write to a page maps
    /// the page.
    #[cfg(target_os = "linux")]
    fn advance(&self, position: u32, reserved: u32) {
        let place = |position: u32| {
            (position.clamp(self.range.start, self.range.end) - self.range.start) as usize
        };
        let page = position / LARGE_PAGE * LARGE_PAGE;
        // Two pages, because `position` may still lie just before the page that the appends are
        // about to fill.
        let (next, end) = (
            place(page + LARGE_PAGE),
            place((page + 3 * LARGE_PAGE).min(reserved)),
        );
        if next < end {
            let _ = self
                .memory
                .advise_range(memmap2::Advice::PopulateWrite, next, end - next);
        }
        // SAFETY: the range lies inside the map. The map is shared, so the bytes stay in the file,
        // and nothing has a reference to them.
        let _ = unsafe {
            self.memory
                .unchecked_advise_range(memmap2::UncheckedAdvice::DontNeed, 0, place(page))
        };
    }

    #[cfg(not(target_os = "linux"))]
    fn advance(&self, _position: u32, _reserved: u32) {}
}

/// The zeros at the end of a file, which the appender or another thread adds.
#[derive(Debug, Default)]
pub(crate) struct Reservation {
    /// The file is known to have space up to this length. Changed under the lock `extending`.
    len: AtomicU32,
    /// [`Reservation::prepare`] extends the file to this length, if that is more.
    wanted_len: AtomicU32,
    extending: Mutex<()>,
    wants_small_pages: AtomicBool,
    /// The pages from this position on are no larger than [`SMALL_PAGE`].
    small_pages_start: AtomicU32,
    /// The map of the appender's window, if [`Reservation::prepare`] has to move on in it.
    map: Mutex<Weak<Map>>,
}

impl Reservation {
    /// Extends the file to `len`. Waits for the background thread only if that has not reached
    /// `len` yet.
    pub(crate) fn extend(&self, file: &dyn File, len: u32) -> Result<()> {
        while len > self.len.load(Ordering::Acquire) {
            // The other thread keeps the lock for its next step. Handing it over and back would put
            // both threads to sleep each time.
            if let Some(_extending) = self.extending.try_lock_for(Duration::from_micros(100)) {
                return self.extend_locked(file, len);
            }
        }
        Ok(())
    }

    /// Extends the file to `len`, but writes only the last `zeros`. The caller has to fill the hole
    /// before them by a system call, which can find the disk full.
    pub(crate) fn extend_with_hole(&self, file: &dyn File, len: u32, zeros: &[u8]) -> Result<()> {
        let _extending = self.extending.lock();
        let missing = u64::from(len).saturating_sub(file.len()?);
        let count = missing.min(zeros.len() as u64);
        if count > 0 {
            file.write_at(&zeros[..count as usize], u64::from(len) - count)?;
        }
        self.small_pages_start.fetch_max(len, Ordering::Relaxed);
        self.len.fetch_max(len, Ordering::Release);
        Ok(())
    }

    fn extend_locked(&self, file: &dyn File, len: u32) -> Result<()> {
        if len.saturating_sub(self.len.load(Ordering::Relaxed)) <= SMALL_PAGE {
            file.reserve(len.into())?;
        } else if self.wants_small_pages.load(Ordering::Relaxed) && file.mappable().is_some() {
            reserve_small_pages(file, len.into())?;
        } else {
            self.small_pages_start.store(len, Ordering::Relaxed);
            file.reserve(len.into())?;
        }
        self.len.fetch_max(len, Ordering::Release);
        Ok(())
    }

    /// Chooses the size of the pages with which the file is extended from now on.
    pub(crate) fn want_small_pages(&self, is_wanted: bool) {
        self.wants_small_pages.store(is_wanted, Ordering::Relaxed);
    }

    /// Whether all reserved pages from `position` on are small.
    pub(crate) fn has_small_pages(&self, position: u32) -> bool {
        position >= self.small_pages_start.load(Ordering::Relaxed)
    }

    /// Lets the next call of [`Reservation::prepare`] extend the file to `len`.
    pub(crate) fn want(&self, len: u32) {
        self.wanted_len.store(len, Ordering::Relaxed);
    }

    /// Lets the next call of [`Reservation::prepare`] also map the pages for `window`, which will
    /// have to cover the `wanted` bytes.
    pub(crate) fn want_mapped(&self, file: &dyn File, window: &mut Window, wanted: Range<u32>) {
        if let Some(old) = window.map.as_ref().filter(|_| !window.covers(&wanted))
            && let Some(new) = Map::new(
                file,
                old.range.start.max(wanted.start)..wanted.end + FAST_MAP_LEN,
            )
        {
            window.len -= new.range.start - old.range.start;
            window.map = Some(new);
        }
        *self.map.lock() = window.map.as_ref().map_or_else(Weak::new, Arc::downgrade);
    }

    /// Makes the wanted bytes ready, while another thread appends at `position`.
    pub(crate) fn prepare(&self, file: &dyn File, position: u32) {
        let map = std::mem::take(&mut *self.map.lock()).upgrade();
        map.inspect(|map| map.advance(position, self.len.load(Ordering::Relaxed)));
        // A later request schedules another call, so this thread is free for other work in between.
        let last = self.wanted_len.load(Ordering::Relaxed);
        let _extending = self.extending.lock();
        loop {
            let reserved = self.len.load(Ordering::Relaxed);
            let len = (reserved + LARGE_PAGE)
                .min(last)
                .min(self.wanted_len.load(Ordering::Relaxed));
            // After an error, the next append tries it again.
            if len <= reserved || self.extend_locked(file, len).is_err() {
                return;
            }
        }
    }

    /// Cancels [`Reservation::want`], and waits if another thread extends the file. After that, the
    /// file can be cut.
    pub(crate) fn cancel(&self) {
        self.wanted_len.store(0, Ordering::Relaxed);
        let _extending = self.extending.lock();
        self.len.store(0, Ordering::Release);
    }
}

/// Like [`File::reserve`], in steps of [`SMALL_PAGE`].
fn reserve_small_pages(file: &dyn File, len: u64) -> Result<()> {
    let old_len = file.len()?;
    let mut reserved = old_len;
    while reserved < len {
        reserved = (reserved + 1).next_multiple_of(SMALL_PAGE.into()).min(len);
        if let Err(error) = file.reserve(reserved) {
            // Other files may need the last space of the disk.
            return file.truncate(old_len).and(Err(error));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::disk::{Directory, RealDirectory, WriteMode};

    /// A file that has no name any more.
    fn mapped_file(test: &str) -> Result<Arc<dyn File>> {
        let directory = RealDirectory::open(std::env::temp_dir())?.write_mode(WriteMode::Mapped);
        let name = format!("annals-{test}-{}", std::process::id());
        let file = directory.create(&name)?;
        directory.remove(&name).map(|()| file)
    }

    #[test]
    #[cfg_attr(windows, ignore = "no file is mapped on Windows")]
    fn bytes_stay_while_the_window_moves() -> Result<()> {
        let (file, reservation, mut window) = (
            &*mapped_file("moves")?,
            Reservation::default(),
            Window::default(),
        );
        window.prefer_system_calls(false);
        // Each write reaches over the end of a large page. The last ones need another map.
        let places = (1..FAST_MAP_LEN / LARGE_PAGE + 8)
            .map(|page| (page * LARGE_PAGE - 2, (page + 1) * LARGE_PAGE));
        for (at, reserved) in places.clone() {
            reservation.extend(file, reserved)?;
            window.map(file, at..reserved);
            reservation.want(reserved + 2 * LARGE_PAGE);
            reservation.want_mapped(file, &mut window, at..reserved + 2 * LARGE_PAGE);
            assert!(window.write([1], &at.to_le_bytes(), at));
            assert!(
                !window.write([1], &[1], reserved - 1),
                "the last byte is not reserved for this window"
            );
            reservation.prepare(file, at + 5);
            assert_eq!(file.len()?, u64::from(reserved + 2 * LARGE_PAGE));
        }
        for (at, _) in places {
            let mut found = [9; 7];
            file.read_at(&mut found, (at - 1).into())?;
            assert_eq!(found, *[&[0, 1][..], &at.to_le_bytes(), &[0]].concat());
        }
        Ok(())
    }

    #[test]
    fn small_pages_begin_after_the_last_large_step() -> Result<()> {
        let (file, reservation) = (&*mapped_file("small")?, Reservation::default());
        reservation.extend(file, SMALL_PAGE)?;
        assert!(reservation.has_small_pages(0));
        reservation.extend(file, LARGE_PAGE)?;
        reservation.want_small_pages(true);
        reservation.extend(file, 2 * LARGE_PAGE + 4096)?;
        assert_eq!(file.len()?, u64::from(2 * LARGE_PAGE + 4096));
        assert!(!reservation.has_small_pages(LARGE_PAGE - 1));
        assert!(reservation.has_small_pages(LARGE_PAGE) || file.mappable().is_none());
        Ok(())
    }

    /// A write to a mapped page behind the end of the file would end the process.
    #[test]
    fn a_file_that_was_cut_is_extended_again() -> Result<()> {
        let (file, reservation) = (&*mapped_file("cut")?, Reservation::default());
        reservation.extend(file, 8192)?;
        reservation.cancel();
        file.truncate(0)?;
        reservation.extend(file, 4096)?;
        assert_eq!(file.len()?, 4096);
        Ok(())
    }
}
