//! The Redis keys of a sale. `prelude.lua` describes their contents. All keys of a sale are in one slot.

use crate::sale::Name;

/// The keys that hold a sale.
pub(super) struct SaleKeys {
    pub(super) counts: String,
    pub(super) buyers: String,
    pub(super) reservations: String,
    pub(super) former_buyers: String,
    names: String,
}

impl SaleKeys {
    /// The usual keys, which belong to the first shop that loads the sale.
    pub(super) fn shared(sale: &Name) -> SaleKeys {
        SaleKeys::with_prefix(&format!("seckill:{{{sale}}}"))
    }

    /// The keys of a shop that found the shared keys taken by another shop.
    pub(super) fn separate(sale: &Name, shop: &str) -> SaleKeys {
        SaleKeys::with_prefix(&format!("seckill:{{{sale}}}:{shop}"))
    }

    /// Returns all keys in the order that `prelude.lua` expects.
    pub(super) fn for_scripts(sale: &Name, shop: &str) -> Vec<String> {
        let mut keys = Vec::from(SaleKeys::shared(sale).into_array());
        keys.push(format!("seckill:{{{sale}}}:shop"));
        keys.extend(SaleKeys::separate(sale, shop).into_array());
        keys
    }

    /// Returns the key of the lock for loading a new epoch.
    pub(super) fn load_lock(sale: &Name, shop: &str) -> String {
        format!("seckill:{{{sale}}}:loading:{shop}")
    }

    fn with_prefix(prefix: &str) -> SaleKeys {
        SaleKeys {
            counts: format!("{prefix}:counts"),
            buyers: format!("{prefix}:buyers"),
            reservations: format!("{prefix}:open"),
            former_buyers: format!("{prefix}:former"),
            names: format!("{prefix}:names"),
        }
    }

    fn into_array(self) -> [String; 5] {
        [self.counts, self.buyers, self.reservations, self.former_buyers, self.names]
    }
}
