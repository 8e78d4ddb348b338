//! Code as it could be written for version 0.1.9. It uses what that version added, and only has to compile.

use kontiki::Figures;
use kontiki::namespace::Usage;

const _: fn(&Figures) -> bool = |figures| figures.is_size_unverified;
const _: fn(&Usage) -> bool = |usage| usage.is_size_unverified;
