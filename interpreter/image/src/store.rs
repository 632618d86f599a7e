//! The images that this process knows, by their digests.
//!
//! A dataset's images stay on disk, and are read again when they are needed. Others, such as an environment's, are held in memory
//! until they have been unused for some generations.
//!
//! Each call of [`expire`] begins a new generation.

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rlhf_base::Result;

use crate::{ImageId, Pixels, Size, decode, invalid};

/// Reads an image again; `None` if it is gone.
pub type Reader = Arc<dyn Fn(ImageId) -> Option<Vec<u8>> + Send + Sync>;

static STORE: Mutex<Store> = Mutex::new(Store { images: BTreeMap::new(), ages: BTreeMap::new() });

static HAS_SEEN_MORE_FRAMES: AtomicBool = AtomicBool::new(false);

struct Store {
    images: BTreeMap<ImageId, Arc<Image>>,
    /// The generations since each image in memory was last added.
    ages: BTreeMap<ImageId, usize>,
}

/// An encoded image, which may be invalid.
pub struct Image {
    pub id: ImageId,
    /// The image's name in messages, with its row.
    pub name: String,
    /// Encoded size in bytes.
    pub len: usize,
    /// Whether frames or pages follow the first, which alone is decoded.
    pub has_more_frames: bool,
    size: std::result::Result<Size, String>,
    source: Source,
    /// Whether it has been decoded without an error.
    is_intact: AtomicBool,
}

#[derive(Clone)]
enum Source {
    Memory(Arc<[u8]>),
    Disk(Reader),
}

/// Adds a dataset's image. If the store has it already, `name` replaces its earlier name. With a `reader`, now or from
/// an earlier call, the bytes are read again on demand; otherwise they stay in memory.
pub fn add(bytes: &[u8], name: &str, reader: Option<Reader>) -> Arc<Image> {
    add_as(ImageId::of(bytes), bytes, name, reader)
}

/// Adds an image that another process has sent, or resets its age.
pub fn add_received(bytes: &[u8]) -> Arc<Image> {
    let id = ImageId::of(bytes);
    match get(id) {
        Ok(image) => insert(image),
        Err(_) => add_as(id, bytes, "an image", None),
    }
}

fn add_as(id: ImageId, bytes: &[u8], name: &str, reader: Option<Reader>) -> Arc<Image> {
    let known = get(id).ok();
    let source = reader.map(Source::Disk).or_else(|| Some(known.as_ref()?.source.clone()));
    let size = known.as_ref().map_or_else(|| decode::size(bytes), |known| known.size.clone());
    let has_more_frames = size.is_ok() && decode::has_more_frames(bytes);
    HAS_SEEN_MORE_FRAMES.fetch_or(has_more_frames, Ordering::Relaxed);

    insert(Arc::new(Image {
        id,
        name: name.into(),
        len: bytes.len(),
        has_more_frames,
        size,
        source: source.unwrap_or_else(|| Source::Memory(bytes.into())),
        is_intact: known.is_some_and(|known| known.is_intact.load(Ordering::Relaxed)).into(),
    }))
}

fn insert(image: Arc<Image>) -> Arc<Image> {
    let mut store = lock();
    match image.source {
        Source::Memory(_) => store.ages.insert(image.id, 0),
        Source::Disk(_) => store.ages.remove(&image.id),
    };
    store.images.insert(image.id, image.clone());
    image
}

/// Whether any image so far has had several frames. If not, no row needs to be searched for one.
pub fn has_seen_more_frames() -> bool {
    HAS_SEEN_MORE_FRAMES.load(Ordering::Relaxed)
}

/// Looks up an image; D329 if it is unknown.
pub fn get(id: ImageId) -> Result<Arc<Image>> {
    lock().images.get(&id).cloned().ok_or_else(|| invalid(&format!("the image {id}"), "is unknown"))
}

/// Begins a generation, and drops the images in memory that are older than `max_age`, not `in_use`, and held by no one.
pub fn expire(max_age: usize, in_use: impl FnOnce() -> HashSet<ImageId>) {
    let is_any_old = lock().ages.values().any(|age| *age >= max_age);
    let in_use = if is_any_old { in_use() } else { HashSet::new() };

    let Store { images, ages } = &mut *lock();
    ages.retain(|id, age| {
        let is_held = Arc::strong_count(&images[id]) > 1;
        *age = if is_held || in_use.contains(id) { 0 } else { *age + 1 };
        if *age > max_age {
            images.remove(id);
        }
        *age <= max_age
    });
}

impl Image {
    /// The upright size in pixels; D329 if the header is invalid or the image too large.
    pub fn size(&self) -> Result<Size> {
        self.size.clone().map_err(|problem| invalid(&self.name, &problem))
    }

    /// The encoded bytes; D329 if their file has changed.
    pub fn bytes(&self) -> Result<Arc<[u8]>> {
        match &self.source {
            Source::Memory(bytes) => Ok(bytes.clone()),
            Source::Disk(read) => {
                let unchanged = read(self.id).filter(|bytes| ImageId::of(bytes) == self.id);
                unchanged
                    .map(Arc::from)
                    .ok_or_else(|| invalid(&self.name, "has changed or disappeared since the run read it"))
            }
        }
    }

    /// Decodes the image unless that has succeeded before; D329 if it is damaged.
    pub fn verify(&self) -> Result<()> {
        if !self.is_intact.load(Ordering::Relaxed) {
            self.pixels()?;
            self.is_intact.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Decodes the image; D329 if it is damaged.
    pub fn pixels(&self) -> Result<Pixels> {
        decode::pixels(&self.bytes()?).map_err(|problem| invalid(&self.name, &problem))
    }
}

fn lock() -> MutexGuard<'static, Store> {
    STORE.lock().unwrap_or_else(PoisonError::into_inner)
}
