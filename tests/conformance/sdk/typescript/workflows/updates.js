'use strict';

const {
  ApplicationFailure,
  allHandlersFinished,
  condition,
  continueAsNew,
  defineQuery,
  defineSignal,
  defineUpdate,
  proxyActivities,
  setHandler,
} = require('@temporalio/workflow');

const { price } = proxyActivities({ startToCloseTimeout: '20s' });

const add = defineUpdate('add');
const addPriced = defineUpdate('addPriced');
const reject = defineUpdate('reject');
const pass = defineUpdate('pass');
const checkOut = defineUpdate('checkOut');
const open = defineSignal('open');
const renew = defineSignal('renew');
const generationNow = defineQuery('generation');

/** A shopping cart: updates add validated items, price them with an activity, and close the cart. */
async function cart(generation = 0) {
  const items = [];
  let closed = false;
  let renewed = false;
  let isOpen = false;
  setHandler(add, (item) => items.push(item), {
    validator: (item) => {
      if (!item) {
        throw ApplicationFailure.create({ message: 'nothing to add', type: 'Empty' });
      }
    },
  });
  setHandler(addPriced, async (item) => {
    items.push(`${item}:${await price(item)}`);
    return items.length;
  });
  setHandler(reject, () => {
    throw ApplicationFailure.create({ message: 'not today', type: 'Rejected', details: [7] });
  });
  setHandler(pass, async () => {
    await condition(() => isOpen);
    return generation;
  });
  setHandler(checkOut, () => {
    closed = true;
    return items;
  });
  setHandler(open, () => {
    isOpen = true;
  });
  setHandler(renew, () => {
    renewed = true;
  });
  setHandler(generationNow, () => generation);
  await condition(() => closed || renewed);
  if (renewed) {
    await continueAsNew(generation + 1);
  }
  await condition(allHandlersFinished);
  return items;
}

module.exports = { cart };
