//! Secrets and configs.

use crate::route::Route;

pub const ROUTES: &[Route] = &[];
