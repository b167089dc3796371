//! Docker's events.

use crate::route::Route;

pub const ROUTES: &[Route] = &[];
