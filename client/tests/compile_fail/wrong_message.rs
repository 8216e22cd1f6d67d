use everlog_client::{client::Handle, prelude::*};

#[workflow]
async fn cart(cx: &Cx, add: Updates<u64, u64>) -> Result<()> {
    let total = 0;
    let add = add.validate(move |cents| (total + cents < 100).then_some(()).ok_or("too much"));
    add.recv().await?.1.send("text");
    Ok(())
}

#[workflow]
async fn door(cx: &Cx) -> Result<bool> {
    Ok(cx.inbox::<bool>().recv().await?)
}

fn send(a_cart: Handle<cart>, a_door: Handle<door>) {
    drop(a_cart.update("ad", "text"));
    drop(a_cart.update(cart::add, "text"));
    drop(a_cart.signal(cart::add, 1));
    drop(a_cart.send(true));
    drop(a_door.update(cart::add, 1));
    drop(a_door.send("open"));
}

fn main() {}
