package programs;

import static harness.Env.equal;
import static harness.Env.eventually;
import static harness.Env.until;

import harness.Env;
import io.temporal.api.enums.v1.IndexedValueType;
import io.temporal.api.operatorservice.v1.AddSearchAttributesRequest;
import io.temporal.workflow.Workflow;
import java.util.List;
import java.util.Map;

@SuppressWarnings("deprecation")
public class Visibility {
  /** The SDK labels every string of a map as Text. The registered type must decide. */
  public static void attributesAsAMap(Env env) throws Exception {
    var attributes = AddSearchAttributesRequest.newBuilder()
        .setNamespace("default")
        .putSearchAttributes("JavaStage", IndexedValueType.INDEXED_VALUE_TYPE_KEYWORD)
        .putSearchAttributes("JavaTags", IndexedValueType.INDEXED_VALUE_TYPE_KEYWORD_LIST);
    eventually(() -> env.operator().addSearchAttributes(attributes.build()));
    env.work(Labelled.class);
    var options = env.options().setSearchAttributes(Map.of("JavaStage", "new order", "JavaTags", List.of("a", "b")));
    var order = eventually(() -> env.startWith(options.setMemo(Map.of("team", "billing")), Messages.Waiter.class));
    until(() -> env.list("JavaStage = 'new order' AND JavaTags = 'b'").size() == 1);
    equal(env.list("JavaStage = 'order'"), List.of());

    order.signal("finish", "shipped");
    until(() -> env.list("JavaStage = 'shipped'").size() == 1);
    var listed = env.list("JavaStage = 'shipped'").get(0);
    equal(listed.getSearchAttributes().get("JavaTags"), List.of("a", "b"));
    equal(listed.getMemo("team", String.class), "billing");
  }

  public static class Labelled extends Messages.WaiterImpl {
    @Override
    public void finish(String stage) {
      Workflow.upsertSearchAttributes(Map.of("JavaStage", stage));
      super.finish(stage);
    }
  }
}
