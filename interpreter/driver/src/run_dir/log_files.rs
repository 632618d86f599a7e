//! Reads and shortens the logs of a run, in memory that does not grow with them.

use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rlhf_base::{disk, untrusted};

/// A longer line is read in pieces, none of which parses.
const MAX_LINE_BYTES: u64 = 32 << 20;
/// The first stretch at the end of a log in which its last kept line is sought.
const FIRST_WINDOW_BYTES: u64 = 1 << 16;

/// The lines of a log, each with its newline if it has one. They end early at a failed read.
pub fn lines(path: &Path) -> io::Result<impl Iterator<Item = String> + use<>> {
    let lines = raw_lines(untrusted::open(path)?).map_while(Result::ok);
    Ok(lines.map(|line| String::from_utf8(line).unwrap_or_else(|e| String::from_utf8_lossy(e.as_bytes()).into_owned())))
}

/// Removes everything after the last complete line that `is_kept`. A missing log stays missing.
pub fn truncate(path: &Path, is_kept: impl Fn(&str) -> bool) -> io::Result<()> {
    let mut file = match untrusted::open(path) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    let length = kept_length(&file, is_kept)?;

    // The other names of a linked file keep their contents.
    if path.is_symlink() || file.metadata()?.nlink() > 1 {
        file.rewind()?;
        return disk::put_from(path, file.take(length));
    }
    untrusted::append(path)?.set_len(length)
}

fn kept_length(mut file: &File, is_kept: impl Fn(&str) -> bool) -> io::Result<u64> {
    let size = file.metadata()?.len();
    let mut window = FIRST_WINDOW_BYTES;
    loop {
        let start = file.seek(SeekFrom::Start(size.saturating_sub(window)))?;
        let mut end = start;
        let mut kept = 0;
        for (index, line) in raw_lines(file).enumerate() {
            let line = line?;
            end += line.len() as u64;
            let is_whole = (index > 0 || start == 0) && line.ends_with(b"\n");
            if is_whole && is_kept(&String::from_utf8_lossy(&line)) {
                kept = end;
            }
        }

        if kept > 0 || start == 0 {
            return Ok(kept);
        }
        window *= 4;
    }
}

fn raw_lines(file: impl Read) -> impl Iterator<Item = io::Result<Vec<u8>>> {
    let mut reader = BufReader::with_capacity(FIRST_WINDOW_BYTES as usize, file);
    std::iter::from_fn(move || {
        let mut line = vec![];
        let read = reader.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line);
        read.map(|bytes| (bytes > 0).then_some(line)).transpose()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncate_finds_the_last_kept_line_at_any_distance_and_spares_links() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let [log, link] = ["log", "link"].map(|name| folder.path().join(name));
        for (kept, dropped) in [(0, 3), (2, 0), (30_000, 1), (2, 100_000)] {
            let text = "kept\n".repeat(kept) + &"not kept\n".repeat(dropped) + "kept";
            std::fs::write(&log, &text)?;
            truncate(&log, |line| line.starts_with("kept"))?;
            assert_eq!(std::fs::read_to_string(&log)?, "kept\n".repeat(kept));
        }

        std::fs::hard_link(&log, &link)?;
        truncate(&log, |_| false)?;
        assert_eq!([lines(&log)?.count(), lines(&link)?.count()], [0, 2]);
        Ok(())
    }
}
