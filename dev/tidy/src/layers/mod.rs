//! Modules inside a crate form layers, which its `Cargo.toml` lists from the lowest to the highest:
//!
//! ```toml
//! [package.metadata.layers]
//! "src" = ["error", "format", "api"]
//! "src/format" = ["block", "pack"]
//! ```
//!
//! Outside tests, a module may name only the modules before it. Two things that would hide an upward
//! dependency are refused too: importing through the re-exports of the parent module, and adding methods
//! to a type of another layer.

mod scan;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use toml::Table;

use self::scan::{Scan, scan};
use crate::{Finding, Source};

/// The crates that must declare their layers.
const LAYERED: [&str; 5] = ["store", "gossip/mesh", "gossip", "vmdriver", "node"];

/// Checks the layers that `manifest` declares against the crate's files among `sources`.
#[must_use]
pub fn check_layers(manifest: &Source, sources: &[Source]) -> Vec<Finding> {
    let Some(root) = manifest.path.strip_suffix("/Cargo.toml") else { return Vec::new() };
    let declared = match declared_layers(&manifest.text) {
        Ok(declared) => declared,
        Err(error) => return vec![manifest.finding(None, format!("invalid layers: {error}"))],
    };
    let mut findings = Vec::new();
    if LAYERED.contains(&root) && !declared.contains_key("src") {
        findings.push(manifest.finding(None, "[package.metadata.layers] must list the modules of \"src\""));
    }
    for (directory, order) in &declared {
        let parent = directory.split('/').skip(1).map(str::to_owned).collect();
        let layers = Layers { parent, order };
        let files = layers.files(root, sources, &mut findings);
        for name in order.iter().filter(|name| !files.iter().any(|file| file.layer == **name)) {
            findings.push(manifest.finding(None, format!("{directory} has no module `{name}`")));
        }
        for file in &files {
            findings.extend(layers.check_imports(file));
        }
        findings.extend(check_impls(&files));
    }
    findings
}

fn declared_layers(manifest: &str) -> Result<BTreeMap<String, Vec<String>>, toml::de::Error> {
    let manifest: Table = manifest.parse()?;
    let layers = manifest.get("package").and_then(|package| package.get("metadata")?.get("layers"));
    layers.cloned().map_or_else(|| Ok(BTreeMap::new()), toml::Value::try_into)
}

/// The ordered children of one module.
struct Layers<'a> {
    parent: Vec<String>,
    order: &'a [String],
}

/// A file inside one of the layers.
struct File<'a> {
    source: &'a Source,
    layer: String,
    scan: Scan,
}

impl Layers<'_> {
    fn files<'a>(&self, root: &str, sources: &'a [Source], findings: &mut Vec<Finding>) -> Vec<File<'a>> {
        let mut files = Vec::new();
        for source in sources.iter().filter(|source| !source.is_test()) {
            let Some(module) = module_path(root, &source.path) else { continue };
            let Some(layer) = self.child(&module) else { continue };
            match scan(&source.text, &module) {
                Ok(scan) => files.push(File { source, layer: layer.clone(), scan }),
                Err(error) => findings.push(source.finding(None, format!("does not parse: {error}"))),
            }
        }
        files
    }

    /// The segment of `path` that follows the parent module.
    fn child<'a>(&self, path: &'a [String]) -> Option<&'a String> {
        path.strip_prefix(self.parent.as_slice())?.first()
    }

    fn rank(&self, name: &str) -> Option<usize> {
        self.order.iter().position(|layer| layer == name)
    }

    fn check_imports(&self, file: &File<'_>) -> Vec<Finding> {
        let layer = &file.layer;
        let Some(own) = self.rank(layer) else {
            return vec![file.source.finding(None, format!("`{layer}` is missing from the crate's layers"))];
        };
        let findings = file.scan.references.iter().filter_map(|reference| {
            let target = self.child(&reference.path)?;
            let path = reference.path.join("::");
            let what = match self.rank(target) {
                Some(rank) if rank <= own => return None,
                Some(_) => format!("`{layer}` imports `{path}` from a higher layer"),
                None => format!("`{path}` is in no layer: import it from the module that defines it"),
            };
            Some(file.source.finding(reference.line, what))
        });
        findings.collect()
    }
}

fn check_impls(files: &[File<'_>]) -> Vec<Finding> {
    let mut homes: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for file in files {
        for name in &file.scan.types {
            homes.entry(name).or_default().insert(&file.layer);
        }
    }
    let mut findings = Vec::new();
    for file in files {
        for (line, name) in &file.scan.impls {
            if let Some(home) = homes.get(name.as_str()).filter(|home| !home.contains(file.layer.as_str())) {
                let what = format!("`{}` adds methods to `{name}`, which belongs to {home:?}", file.layer);
                findings.push(file.source.finding(*line, what));
            }
        }
    }
    findings
}

/// The module of the library in `root` that a file holds.
fn module_path(root: &str, path: &str) -> Option<Vec<String>> {
    let path = path.strip_prefix(root)?.strip_prefix("/src/")?.strip_suffix(".rs")?;
    let is_module = path != "lib" && path != "main" && !path.starts_with("bin/");
    is_module.then(|| path.split('/').filter(|name| *name != "mod").map(str::to_owned).collect())
}
