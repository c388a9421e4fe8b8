<?xml version="1.0" encoding="UTF-8"?>
<ruleset name="holdfast" xmlns="http://pmd.sourceforge.net/ruleset/2.0.0">
  <description>The lints of .ci/java, beside those of javac.</description>

  <rule ref="rulesets/java/quickstart.xml">
    <!-- A connection or a hold outlives the method that gets it. -->
    <exclude name="CloseResource"/>
    <!-- Fields that several threads read without a lock must be volatile. -->
    <exclude name="AvoidUsingVolatile"/>
    <!-- The library logs only warnings, which are rare. -->
    <exclude name="GuardLogStatement"/>
  </rule>
  <rule ref="category/java/errorprone.xml/EmptyCatchBlock">
    <properties>
      <property name="allowCommentedBlocks" value="true"/>
    </properties>
  </rule>
</ruleset>
