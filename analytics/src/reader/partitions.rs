//! Hive partitions: Spark and DuckDB take a column out of their files, and name folders like `year=2024` instead.

use super::{files::is_pattern, for_each_field};
use percent_encoding::percent_decode_str;
use std::{
    collections::BTreeSet,
    path::{Component, Path, PathBuf},
};

/// The name of the folder for nulls.
const NULL: &str = "__HIVE_DEFAULT_PARTITION__";

/// A column that is the same in all rows of a file.
pub struct Partition {
    pub name: String,
    /// Empty for null.
    pub cell: String,
    /// As a member of a JSON object.
    member: String,
}

/// The folders between the path that was given and its files.
pub struct Partitioning {
    /// The parts of that path which are the same for all files.
    common_parts: usize,
    /// The columns that have a value other than an integer.
    text_columns: BTreeSet<String>,
}

fn parts(path: &Path) -> impl Iterator<Item = Component<'_>> {
    path.components().filter(|part| matches!(part, Component::Normal(_)))
}

impl Partitioning {
    pub fn none() -> Partitioning {
        Partitioning { common_parts: usize::MAX, text_columns: BTreeSet::new() }
    }

    pub fn of(path: &Path, files: &[PathBuf]) -> Partitioning {
        let is_common = |part: &Component<'_>| path.exists() || !is_pattern(&part.as_os_str().to_string_lossy());
        let mut partitioning =
            Partitioning { common_parts: parts(path).take_while(is_common).count(), text_columns: BTreeSet::new() };
        let is_integer = |cell: &str| cell.parse::<i64>().is_ok_and(|number| number.to_string() == cell);
        let cells = files.iter().flat_map(|file| partitioning.cells(file));
        let texts = cells.filter(|(_, cell)| !cell.is_empty() && !is_integer(cell)).map(|(name, _)| name).collect();
        partitioning.text_columns = texts;
        partitioning
    }

    fn cells(&self, file: &Path) -> Vec<(String, String)> {
        let decoded = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let folders = parts(file.parent().unwrap_or(file)).skip(self.common_parts);
        let pairs = folders.filter_map(|folder| folder.as_os_str().to_str()?.split_once('='));
        pairs.map(|(name, cell)| (decoded(name), if cell == NULL { String::new() } else { decoded(cell) })).collect()
    }

    /// The partitions of a file, except those among its own `columns`.
    pub fn of_file(&self, file: &Path, columns: &[String]) -> Vec<Partition> {
        let mut partitions = Vec::new();
        for (name, cell) in self.cells(file).into_iter().filter(|(name, _)| !columns.contains(name)) {
            let json = match cell.as_str() {
                "" => "null".to_owned(),
                text if self.text_columns.contains(&name) => serde_json::Value::from(text).to_string(),
                integer => integer.to_owned(),
            };
            let member = format!("{}:{json}", serde_json::Value::from(name.as_str()));
            partitions.push(Partition { name, cell, member });
        }
        partitions
    }
}

impl Partition {
    /// Adds the column to a JSON object that lacks it. Other text is left for its reader to refuse.
    pub fn add_to(&self, object: &mut String) {
        let mut is_empty = true;
        let mut is_there = false;
        let checked = for_each_field(object, |name, _| {
            is_empty = false;
            is_there |= name == self.name;
        });
        if checked.is_ok() && !is_there {
            object.pop();
            object.extend([if is_empty { "" } else { "," }, &self.member, "}"]);
        }
    }
}
