//! Tasks as containers.

use crate::route::Route;

pub const ROUTES: &[Route] = &[];
