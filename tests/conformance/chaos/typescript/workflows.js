const { proxyActivities, uuid4 } = require('@temporalio/workflow');

const { credit } = proxyActivities({ startToCloseTimeout: '1 hour' });

exports.refund = async function refund(isFixed) {
  await credit(500, isFixed ? uuid4() : undefined);
};
