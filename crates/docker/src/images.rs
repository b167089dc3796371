//! Images on the workers.

use crate::route::Route;

pub const ROUTES: &[Route] = &[];
