//! `cargo xtask images`: builds images that resemble the official ones from Debian, PyPI and npm packages, and writes
//! their archives to `images` in the target directory.
//!
//! `recipes` defines each image like a short Dockerfile. An archive is rebuilt only when its recipe changes, and the
//! Debian base layers are cached too. This module does not depend on the product; `tests/software` and the demo use the
//! archives.

mod archive;
mod debian;
mod layer;
mod recipe;
mod recipes;
mod sandbox;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Instant;

use anyhow::{Context, Result, bail};
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;

use self::layer::ImageLayer;
use self::recipe::{BaseImage, BuildStep, DebianSystem, ImageRecipe};
use self::recipes::RECIPES;
use self::sandbox::BuildSandbox;
use crate::cargo;
use crate::phases::format_elapsed;
use crate::setup::{self, RequiredTool};

/// Part of every cache key. Increment it when the same recipe produces a different image.
const CACHE_VERSION: u32 = 1;
pub const TOOLS: &[RequiredTool] = &[
    RequiredTool { program: "mmdebstrap", package: "mmdebstrap", purpose: "images' Debian" },
    RequiredTool { program: "pip3", package: "python3-pip", purpose: "images' Python packages" },
];
const NPM_TOOLS: &[RequiredTool] =
    &[RequiredTool { program: "npm", package: "npm", purpose: "images' Node packages" }];

#[derive(clap::Args)]
pub struct ImagesArgs {
    /// Build only these images [default: all].
    names: Vec<String>,
}

pub fn run(args: &ImagesArgs) -> Result<()> {
    let names: Vec<&str> = args.names.iter().map(String::as_str).collect();
    for archive in build(&names)? {
        println!("{}", archive.display());
    }
    Ok(())
}

/// Builds the named images, or all if `names` is empty, unless they are up to date. Returns the paths of their
/// archives.
pub fn build(names: &[&str]) -> Result<Vec<PathBuf>> {
    if let Some(name) = names.iter().find(|name| RECIPES.iter().all(|recipe| recipe.name != **name))
    {
        let known: Vec<&str> = RECIPES.iter().map(|recipe| recipe.name).collect();
        bail!("there is no image {name}; there are {}", known.join(", "));
    }
    let dir = cargo::metadata()?.target_directory.join("images");
    fs::create_dir_all(dir.join("base")).with_context(|| format!("creating {}", dir.display()))?;
    let selected =
        || RECIPES.iter().filter(|candidate| names.is_empty() || names.contains(&candidate.name));
    let missing: Vec<&ImageRecipe> =
        selected().copied().filter(|candidate| !is_up_to_date(&dir, candidate)).collect();
    if !missing.is_empty() {
        build_recipes(&dir, &missing)?;
    }
    Ok(selected().map(|recipe| archive_path(&dir, recipe)).collect())
}

fn archive_path(dir: &Path, recipe: &ImageRecipe) -> PathBuf {
    dir.join(format!("{}.tar", recipe.name))
}

/// Returns the cache key of a build input. An archive's key is stored in a file next to it.
fn cache_key(input: &impl std::fmt::Debug) -> String {
    hex::encode(Sha256::digest(format!("{CACHE_VERSION} {input:?}")))
}

fn is_up_to_date(dir: &Path, recipe: &ImageRecipe) -> bool {
    let stored_key = fs::read_to_string(archive_path(dir, recipe).with_extension("key"));
    stored_key.is_ok_and(|stored_key| stored_key == cache_key(recipe))
        && archive_path(dir, recipe).exists()
}

fn build_recipes(dir: &Path, recipes: &[&'static ImageRecipe]) -> Result<()> {
    setup::ensure_root_and_tools(&[TOOLS])?;
    if recipes.iter().any(|recipe| uses_npm(recipe)) {
        setup::ensure_tools(&[NPM_TOOLS])?;
    }
    BuildSandbox::scoped(|sandbox| {
        let mut builder = ImageBuilder { sandbox, dir, layer_cache: BTreeMap::new() };
        for recipe in recipes {
            let started = Instant::now();
            builder
                .build_archive(recipe)
                .with_context(|| format!("building the image {}", recipe.name))?;
            let size = fs::metadata(archive_path(dir, recipe))?.len() >> 20;
            eprintln!(
                "    {}: {size} MiB, {}",
                recipe.reference(),
                format_elapsed(started.elapsed())
            );
        }
        Ok(())
    })
}

fn uses_npm(recipe: &ImageRecipe) -> bool {
    recipe.layers.iter().copied().flatten().any(|step| matches!(step, BuildStep::Npm(..)))
}

/// A layer and its unpacked files, on which later layers are built.
struct BuiltLayer {
    layer: ImageLayer,
    /// A directory on tmpfs, which is removed when no image needs the layer any more.
    layer_dir: TempDir,
}

impl BuiltLayer {
    fn files_dir(layer_dir: &TempDir) -> PathBuf {
        layer_dir.path().join("files")
    }
}

struct ImageBuilder<'a> {
    sandbox: &'a BuildSandbox,
    dir: &'a Path,
    /// Layers that several images share, by the name of the base image or the cache key of the base system.
    layer_cache: BTreeMap<String, Vec<Rc<BuiltLayer>>>,
}

impl ImageBuilder<'_> {
    fn build_archive(&mut self, recipe: &'static ImageRecipe) -> Result<()> {
        let (path, scratch) = (archive_path(self.dir, recipe), self.sandbox.temp_dir()?);
        let layers = self.build_layers(recipe)?;
        let layers: Vec<&ImageLayer> = layers.iter().map(|built| &built.layer).collect();
        archive::write(recipe, &layers, scratch.path(), &path)?;
        fs::write(path.with_extension("key"), cache_key(recipe))
            .context("writing the archive's key")
    }

    fn build_layers(&mut self, recipe: &'static ImageRecipe) -> Result<Vec<Rc<BuiltLayer>>> {
        if let Some(layers) = self.layer_cache.get(recipe.name) {
            return Ok(layers.clone());
        }
        let mut layers = match &recipe.from {
            BaseImage::Scratch => Vec::new(),
            BaseImage::Debian(debian) => vec![self.base_layer(debian)?],
            BaseImage::Image(base) => self.build_layers(base)?,
        };
        for steps in recipe.layers {
            let layer_dir = self.create_layer_dir()?;
            let lower_dirs: Vec<PathBuf> =
                layers.iter().map(|built| BuiltLayer::files_dir(&built.layer_dir)).collect();
            let lower_dirs: Vec<&Path> = lower_dirs.iter().map(PathBuf::as_path).collect();
            let files = BuiltLayer::files_dir(&layer_dir);
            self.sandbox.build_layer(recipe.debian(), &lower_dirs, &files, steps)?;
            let commands: Vec<String> = steps.iter().map(ToString::to_string).collect();
            let layer =
                layer::pack(&files, layer_dir.path().join("layer.tar"), commands.join(" && "))?;
            layers.push(Rc::new(BuiltLayer { layer, layer_dir }));
        }
        if recipes::is_base(recipe) {
            self.layer_cache.insert(recipe.name.to_owned(), layers.clone());
        }
        Ok(layers)
    }

    /// Returns the Debian base layer, which is cached on disk between runs.
    fn base_layer(&mut self, debian: &DebianSystem) -> Result<Rc<BuiltLayer>> {
        let key = cache_key(debian);
        if let Some([base]) = self.layer_cache.get(&key).map(Vec::as_slice) {
            return Ok(Rc::clone(base));
        }
        let tar = self.dir.join("base").join(format!("{key}.tar"));
        let layer_dir = self.create_layer_dir()?;
        let files = BuiltLayer::files_dir(&layer_dir);
        if tar.exists() {
            layer::unpack(&tar, &files)?;
        } else {
            let started = Instant::now();
            self.sandbox.apt(debian)?.bootstrap(&files)?;
            let partial = tar.with_extension("partial");
            layer::pack(&files, partial.clone(), String::new())?;
            fs::rename(&partial, &tar).with_context(|| format!("caching {}", tar.display()))?;
            eprintln!("    {debian}: {}", format_elapsed(started.elapsed()));
        }
        let layer = ImageLayer::open(tar, debian.to_string())?;
        let base = Rc::new(BuiltLayer { layer, layer_dir });
        self.layer_cache.insert(key, vec![Rc::clone(&base)]);
        Ok(base)
    }

    fn create_layer_dir(&self) -> Result<TempDir> {
        let layer_dir = self.sandbox.temp_dir()?;
        fs::create_dir(BuiltLayer::files_dir(&layer_dir))
            .context("creating a directory on tmpfs")?;
        Ok(layer_dir)
    }
}
