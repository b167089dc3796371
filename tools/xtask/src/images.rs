//! `cargo xtask images`: images like the official ones, made of Debian, PyPI and npm packages, as
//! archives in `images` of the target folder.
//!
//! `recipes` has them, each like a short Dockerfile. An archive is made again only when its recipe
//! changes; the minimal systems below are kept, too. Nothing here knows the product: what it does with
//! the archives is the matter of `tests/software` and the demo.

mod archive;
mod debian;
mod layer;
mod recipe;
mod recipes;
mod workshop;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Instant;

use anyhow::{Context, Result, bail};
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;

use self::layer::Layer;
use self::recipe::{Debian, From, Recipe, Step};
use self::recipes::ALL;
use self::workshop::Workshop;
use crate::cargo;
use crate::phases::seconds;
use crate::setup::{self, Tool};

/// Goes up when the same recipe gives another image.
const EDITION: u32 = 1;
pub const TOOLS: &[Tool] = &[
    Tool { program: "mmdebstrap", package: "mmdebstrap", purpose: "images' Debian" },
    Tool { program: "pip3", package: "python3-pip", purpose: "images' Python packages" },
];
const NPM: &[Tool] = &[Tool { program: "npm", package: "npm", purpose: "images' Node packages" }];

#[derive(clap::Args)]
pub struct Args {
    /// Make only these; without a name, all.
    names: Vec<String>,
}

pub fn run(args: &Args) -> Result<()> {
    let names: Vec<&str> = args.names.iter().map(String::as_str).collect();
    for archive in build(&names)? {
        println!("{}", archive.display());
    }
    Ok(())
}

/// Makes the images with these names, or all, unless they are there; answers their archives.
pub fn build(names: &[&str]) -> Result<Vec<PathBuf>> {
    if let Some(name) = names.iter().find(|name| ALL.iter().all(|recipe| recipe.name != **name)) {
        let known: Vec<&str> = ALL.iter().map(|recipe| recipe.name).collect();
        bail!("there is no image {name}; there are {}", known.join(", "));
    }
    let folder = cargo::metadata()?.target_directory.join("images");
    fs::create_dir_all(folder.join("base"))
        .with_context(|| format!("creating {}", folder.display()))?;
    let wanted = || ALL.iter().filter(|one| names.is_empty() || names.contains(&one.name));
    let missing: Vec<&Recipe> = wanted().copied().filter(|one| !is_made(&folder, one)).collect();
    if !missing.is_empty() {
        make(&folder, &missing)?;
    }
    Ok(wanted().map(|recipe| path(&folder, recipe)).collect())
}

fn path(folder: &Path, recipe: &Recipe) -> PathBuf {
    folder.join(format!("{}.tar", recipe.name))
}

/// What an archive was made from; lies beside it.
fn key(made_from: &impl std::fmt::Debug) -> String {
    hex::encode(Sha256::digest(format!("{EDITION} {made_from:?}")))
}

fn is_made(folder: &Path, recipe: &Recipe) -> bool {
    let made = fs::read_to_string(path(folder, recipe).with_extension("key"));
    made.is_ok_and(|made| made == key(recipe)) && path(folder, recipe).exists()
}

fn make(folder: &Path, recipes: &[&'static Recipe]) -> Result<()> {
    setup::ensure(&[TOOLS])?;
    if recipes.iter().any(|recipe| uses_npm(recipe)) {
        setup::programs(&[NPM])?;
    }
    Workshop::open(|workshop| {
        let mut maker = Maker { workshop, folder, shared: BTreeMap::new() };
        for recipe in recipes {
            let begin = Instant::now();
            maker.archive(recipe).with_context(|| format!("making the image {}", recipe.name))?;
            let size = fs::metadata(path(folder, recipe))?.len() >> 20;
            eprintln!("    {}: {size} MiB, {}", recipe.reference(), seconds(begin.elapsed()));
        }
        Ok(())
    })
}

fn uses_npm(recipe: &Recipe) -> bool {
    recipe.layers.iter().copied().flatten().any(|step| matches!(step, Step::Npm(..)))
}

/// A layer, and its files for those above.
struct Made {
    layer: Layer,
    /// In memory, until no image needs them any more.
    home: TempDir,
}

impl Made {
    fn files(home: &TempDir) -> PathBuf {
        home.path().join("files")
    }
}

struct Maker<'a> {
    workshop: &'a Workshop,
    folder: &'a Path,
    /// Layers that several images share, by what they were made from.
    shared: BTreeMap<String, Vec<Rc<Made>>>,
}

impl Maker<'_> {
    fn archive(&mut self, recipe: &'static Recipe) -> Result<()> {
        let (path, temporary) = (path(self.folder, recipe), self.workshop.folder()?);
        let layers = self.image(recipe)?;
        let layers: Vec<&Layer> = layers.iter().map(|made| &made.layer).collect();
        archive::write(recipe, &layers, temporary.path(), &path)?;
        fs::write(path.with_extension("key"), key(recipe)).context("writing the archive's key")
    }

    fn image(&mut self, recipe: &'static Recipe) -> Result<Vec<Rc<Made>>> {
        if let Some(layers) = self.shared.get(recipe.name) {
            return Ok(layers.clone());
        }
        let mut layers = match &recipe.from {
            From::Scratch => Vec::new(),
            From::Debian(debian) => vec![self.system(debian)?],
            From::Image(base) => self.image(base)?,
        };
        for steps in recipe.layers {
            let home = self.home()?;
            let below: Vec<PathBuf> = layers.iter().map(|made| Made::files(&made.home)).collect();
            let below: Vec<&Path> = below.iter().map(PathBuf::as_path).collect();
            let files = Made::files(&home);
            self.workshop.layer(recipe.debian(), &below, &files, steps)?;
            let made_by: Vec<String> = steps.iter().map(ToString::to_string).collect();
            let layer = layer::pack(&files, home.path().join("layer.tar"), made_by.join(" && "))?;
            layers.push(Rc::new(Made { layer, home }));
        }
        if recipes::is_base(recipe) {
            self.shared.insert(recipe.name.to_owned(), layers.clone());
        }
        Ok(layers)
    }

    /// The lowest layer, kept from run to run.
    fn system(&mut self, debian: &Debian) -> Result<Rc<Made>> {
        let key = key(debian);
        if let Some([system]) = self.shared.get(&key).map(Vec::as_slice) {
            return Ok(Rc::clone(system));
        }
        let tar = self.folder.join("base").join(format!("{key}.tar"));
        let home = self.home()?;
        let files = Made::files(&home);
        if tar.exists() {
            layer::unpack(&tar, &files)?;
        } else {
            let begin = Instant::now();
            self.workshop.apt(debian)?.bootstrap(&files)?;
            let partial = tar.with_extension("partial");
            layer::pack(&files, partial.clone(), String::new())?;
            fs::rename(&partial, &tar).with_context(|| format!("keeping {}", tar.display()))?;
            eprintln!("    {debian}: {}", seconds(begin.elapsed()));
        }
        let layer = Layer::open(tar, debian.to_string())?;
        let system = Rc::new(Made { layer, home });
        self.shared.insert(key, vec![Rc::clone(&system)]);
        Ok(system)
    }

    fn home(&self) -> Result<TempDir> {
        let home = self.workshop.folder()?;
        fs::create_dir(Made::files(&home)).context("making a folder in memory")?;
        Ok(home)
    }
}
