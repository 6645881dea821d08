//! What Postgres is configured with: the settings that Varve needs, those of the user, who may
//! connect, and the locale.

pub mod access;
pub mod command_line;
pub mod locale;
pub mod parameters;
pub mod settings;
