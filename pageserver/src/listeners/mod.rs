//! What the pageserver serves: pages for computes, and the management API.

pub mod http;
pub mod page_service;
pub mod page_stream;
