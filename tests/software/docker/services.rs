//! Services through the API.
