//! The files that differ from what they should be. All is checked before the first write, so a mistake changes no file.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use anyhow::Context;
use leasehold_authority::{CERTIFICATE_MODE, KEY_MODE};

use crate::cli::certs::create_private_folder;
use crate::cli::files::replace_file;

#[derive(Default)]
pub(in crate::cli) struct Plan {
    /// Each path with its content and its permissions.
    writes: Vec<(PathBuf, String, u32)>,
    deletions: Vec<PathBuf>,
}

impl Plan {
    pub(in crate::cli) fn put(&mut self, file: PathBuf, content: String) {
        self.put_with_mode(file, content, CERTIFICATE_MODE);
    }

    pub(in crate::cli) fn put_secret(&mut self, file: PathBuf, content: String) {
        self.put_with_mode(file, content, KEY_MODE);
    }

    fn put_with_mode(&mut self, file: PathBuf, content: String, mode: u32) {
        self.deletions.retain(|deleted| *deleted != file);
        if std::fs::read_to_string(&file).ok().as_ref() != Some(&content) {
            self.writes.push((file, content, mode));
        }
    }

    /// Unless a later call puts it. Its folder goes, too, once that is empty.
    pub(super) fn delete(&mut self, file: PathBuf) {
        self.deletions.extend(file.is_file().then_some(file));
    }

    pub(in crate::cli) fn files(&self) -> Vec<PathBuf> {
        self.writes.iter().map(|(file, ..)| file).chain(&self.deletions).cloned().collect()
    }

    pub(in crate::cli) fn carry_out(&self) -> anyhow::Result<()> {
        for (file, content, mode) in &self.writes {
            create_private_folder(file.parent().unwrap_or(Path::new("")))?;
            replace_file(file, content.as_bytes(), *mode)?;
        }
        for file in &self.deletions {
            std::fs::remove_file(file)
                .with_context(|| format!("{} can't be deleted", file.display()))?;
            // This fails while the folder has other files, such as a node's data.
            let _ = file.parent().map(std::fs::remove_dir);
        }
        Ok(())
    }

    /// A line for each part of the cluster's folder that changes, which says where it belongs.
    pub(in crate::cli) fn destinations(&self, cluster: &Path) -> String {
        let mut parts = Vec::new();
        for inside in self.writes.iter().filter_map(|(file, ..)| file.strip_prefix(cluster).ok()) {
            let (depth, destination) = match inside.iter().next().and_then(|name| name.to_str()) {
                Some("nodes") => (2, "the files of that node, for /etc/leasehold"),
                Some("engine") => (1, "give it to the engines"),
                Some("fleets") => (2, "give it to the engines of that fleet"),
                Some("prometheus") => (1, "give it to Prometheus"),
                Some(_) | None => continue,
            };
            parts.push((cluster.join(PathBuf::from_iter(inside.iter().take(depth))), destination));
        }
        parts.dedup();
        parts.iter().fold(String::new(), |mut text, (folder, destination)| {
            let _ = writeln!(text, "{}: {destination}", folder.display());
            text
        })
    }
}
