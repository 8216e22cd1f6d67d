//! Values that are created on demand, and dropped with their last user.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;

pub struct WeakMap<T>(Mutex<HashMap<String, Weak<T>>>);

impl<T> Default for WeakMap<T> {
    fn default() -> WeakMap<T> {
        WeakMap(Mutex::default())
    }
}

impl<T> WeakMap<T> {
    pub fn get(&self, key: &str) -> Option<Arc<T>> {
        self.0.lock().get(key)?.upgrade()
    }

    pub fn get_or_create(&self, key: &str, create: impl FnOnce() -> T) -> Arc<T> {
        let mut values = self.0.lock();
        if let Some(value) = values.get(key).and_then(Weak::upgrade) {
            return value;
        }

        // Dead entries are removed only when the map would grow, which amortizes the cost.
        if values.len() == values.capacity() {
            values.retain(|_, value| value.strong_count() > 0);
            let in_use = values.len();
            values.reserve(in_use);
        }

        let value = Arc::new(create());
        values.insert(key.to_owned(), Arc::downgrade(&value));
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unused_values_are_dropped() {
        let map = WeakMap::default();
        let _used = map.get_or_create("used", || 1);
        for key in 0..1000 {
            map.get_or_create(&key.to_string(), || 0);
        }
        assert!(map.0.lock().len() < 100);
        assert_eq!(*map.get_or_create("used", || 2), 1);
    }
}
