//! What cannot work here, each with the command to use.

use crate::route::Route;

pub const ROUTES: &[Route] = &[];
