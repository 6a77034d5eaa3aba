//! Standard input: lines that are read with bounded memory, and confirmation prompts.

use super::failure::{Failure, INPUT, NOT_CONFIRMED, Outcome};
use clap::Args;
use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};

const BUFFER_BYTES: usize = 256 << 10;

/// The option `--yes` of the commands that delete data.
#[derive(Args, Debug)]
pub struct Confirmation {
    /// Do not ask for confirmation.
    #[arg(short, long)]
    yes: bool,
}

impl Confirmation {
    /// On a terminal, asks whether to delete `what`. The caller must not hold the lock meanwhile.
    pub fn ask(&self, what: &str) -> Outcome {
        if self.yes || !io::stdin().is_terminal() || !io::stderr().is_terminal() {
            return Ok(());
        }
        write!(io::stderr(), "Delete {what}? [y/N] ")?;
        let mut answer = String::new();
        // An answer that cannot be read is a no.
        let _ = io::stdin().read_line(&mut answer);
        if ["y", "yes"].contains(&&*answer.trim().to_lowercase()) {
            return Ok(());
        }
        Err(Failure::new(NOT_CONFIRMED, "nothing was deleted"))
    }
}

/// Reads lines. At most `len_max + 1` bytes of a line are kept in memory.
pub struct Lines<R> {
    input: BufReader<R>,
    /// The last line, without its line feed.
    line: Vec<u8>,
    len_max: usize,
}

impl<R: Read> Lines<R> {
    pub fn new(input: R, len_max: usize) -> Self {
        Self {
            input: BufReader::with_capacity(BUFFER_BYTES, input),
            line: Vec::new(),
            len_max,
        }
    }

    /// Returns the next line, or `None` at the end of the input. A line that is too long is cut off
    /// after `len_max + 1` bytes.
    ///
    /// Calls `before_read` before each read, because the read may have to wait for input.
    pub fn next(&mut self, mut before_read: impl FnMut() -> Outcome) -> Outcome<Option<&[u8]>> {
        // Skips the rest of a line that was cut off.
        while self.line.len() > self.len_max {
            self.next_piece(&mut before_read)?;
        }
        self.next_piece(before_read)
    }

    /// Reads up to the next line feed, but at most `len_max + 1` bytes.
    fn next_piece(&mut self, mut before_read: impl FnMut() -> Outcome) -> Outcome<Option<&[u8]>> {
        let failed =
            |error| Failure::new(INPUT, format_args!("cannot read standard input: {error}"));
        self.line.clear();
        while self.line.len() <= self.len_max {
            if self.input.buffer().is_empty() {
                before_read()?;
            }
            let found = match self.input.fill_buf() {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                found => found.map_err(failed)?,
            };
            if found.is_empty() {
                return Ok(Some(&*self.line).filter(|line| !line.is_empty()));
            }
            let room = self.len_max - self.line.len() + 1;
            let count = found
                .take(room as u64)
                .read_until(b'\n', &mut self.line)
                .map_err(failed)?;
            self.input.consume(count);
            if self.line.ends_with(b"\n") {
                self.line.pop();
                break;
            }
        }
        Ok(Some(&self.line))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns at most this many bytes with each read.
    struct Drip<'a>(&'a [u8], usize);

    impl Read for Drip<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let len = self.1.min(buffer.len());
            self.0.read(&mut buffer[..len])
        }
    }

    #[test]
    fn each_read_of_a_skipped_line_is_announced() {
        let text = b"far too long\na\n";
        let (mut lines, mut read_count) = (Lines::new(Drip(text, 1), 2), 0);
        let mut count = || {
            read_count += 1;
            Ok(())
        };
        lines.next(&mut count).unwrap();
        assert_eq!(lines.next(&mut count).unwrap().unwrap(), b"a");
        assert_eq!(read_count, text.len());
    }

    #[test]
    fn lines_are_the_same_however_they_arrive() {
        let text = b"a\n\nbcd\n\xff\xfe\n\n12345\n1234567\nlast";
        let expected: [&[u8]; 8] = [
            b"a",
            b"",
            b"bcd",
            b"\xff\xfe",
            b"",
            b"12345",
            b"123456",
            b"last",
        ];
        for step in 1..=text.len() {
            let mut lines = Lines::new(Drip(text, step), 5);
            for expected in expected {
                assert_eq!(
                    lines.next(|| Ok(())).unwrap(),
                    Some(expected),
                    "{step} bytes at a time"
                );
            }
            assert_eq!(lines.next(|| Ok(())).unwrap(), None);
        }
    }
}
