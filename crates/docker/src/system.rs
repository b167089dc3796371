//! The engine and the swarm as a whole.

use crate::route::Route;

pub const ROUTES: &[Route] = &[];
