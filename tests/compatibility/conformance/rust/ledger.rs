use std::fs::{OpenOptions, read_to_string};
use std::io::Write;
use std::path::PathBuf;

use restate_sdk::prelude::HandlerResult;

/// Append-only file in which services record what they execute. Its format is that of ledger.py.
#[derive(Clone)]
pub struct Ledger(pub PathBuf);

impl Ledger {
    /// Appends an entry and returns the number of entries that the key then has.
    pub fn add(&self, key: &str, text: &str) -> usize {
        let mut file = OpenOptions::new()
            .append(true)
            .open(&self.0)
            .expect("the ledger exists");
        let line = format!("{key}\t{text}\n");
        file.write_all(line.as_bytes())
            .expect("the ledger is writable");
        self.count(key)
    }

    pub fn count(&self, key: &str) -> usize {
        let content = read_to_string(&self.0).expect("the ledger is readable");
        let start = format!("{key}\t");
        content
            .lines()
            .filter(|line| line.starts_with(&start))
            .count()
    }

    /// Adds an entry and fails if the key then has at most this many.
    pub fn fail_first(&self, key: &str, times: usize) -> HandlerResult<u32> {
        let attempt = self.add(key, "");
        if attempt <= times {
            return Err(format!("attempt {attempt} fails").into());
        }
        Ok(attempt as u32)
    }
}
